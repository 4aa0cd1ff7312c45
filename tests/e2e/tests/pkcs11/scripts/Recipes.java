// Usage: java Recipes.java PROVIDER-CONFIG PIN keys|tls

import java.net.InetAddress;
import java.security.*;
import java.util.*;
import javax.crypto.*;
import javax.net.ssl.*;

class Recipes {
    public static void main(String[] arguments) throws Exception {
        Provider provider = Security.getProvider("SunPKCS11").configure(arguments[0]);
        KeyStore store = KeyStore.getInstance("PKCS11", provider);
        store.load(null, arguments[1].toCharArray());
        if (arguments[2].equals("keys")) {
            decrypt(provider);
            agree(provider);
        } else {
            Security.insertProviderAt(provider, 1);
            serve(store);
        }
    }

    static KeyPair generate(String type, int bits, Provider provider) throws Exception {
        KeyPairGenerator generator = KeyPairGenerator.getInstance(type, provider);
        generator.initialize(bits);
        return generator.generateKeyPair();
    }

    static void decrypt(Provider provider) throws Exception {
        KeyPair pair = generate("RSA", 2048, provider);
        Cipher cipher = Cipher.getInstance("RSA/ECB/PKCS1Padding", provider);
        cipher.init(Cipher.ENCRYPT_MODE, pair.getPublic());
        byte[] sealed = cipher.doFinal("hello".getBytes());
        cipher.init(Cipher.DECRYPT_MODE, pair.getPrivate());
        System.out.println("decrypted " + new String(cipher.doFinal(sealed)));
    }

    static void agree(Provider provider) throws Exception {
        Provider software = Security.getProvider("SunEC");
        KeyPair own = generate("EC", 256, provider);
        KeyPair other = generate("EC", 256, software);
        boolean same = Arrays.equals(secret(provider, own, other), secret(software, other, own));
        System.out.println("agreed " + same);
    }

    static byte[] secret(Provider provider, KeyPair own, KeyPair other) throws Exception {
        KeyAgreement agreement = KeyAgreement.getInstance("ECDH", provider);
        agreement.init(own.getPrivate());
        agreement.doPhase(other.getPublic(), true);
        return agreement.generateSecret();
    }

    /** Serves one OpenSSL client for each version and group. A failed handshake throws. */
    static void serve(KeyStore store) throws Exception {
        KeyManagerFactory keys = KeyManagerFactory.getInstance("SunX509");
        keys.init(store, null);
        SSLContext context = SSLContext.getInstance("TLS");
        context.init(keys.getKeyManagers(), new TrustManager[0], null);
        var listener = context.getServerSocketFactory()
            .createServerSocket(0, 1, InetAddress.getByName("127.0.0.1"));
        listener.setSoTimeout(60_000);
        for (String version : List.of("-tls1_2", "-tls1_3")) {
            // TLS 1.2 also needs the certificate's curve in the list.
            for (String groups : List.of("P-256", "P-384:P-256", "X25519:P-256")) {
                Process client = new ProcessBuilder("openssl", "s_client", "-quiet", version,
                    "-groups", groups, "-connect", "127.0.0.1:" + listener.getLocalPort()).start();
                try (var connection = listener.accept()) {
                    connection.getOutputStream().write("served\n".getBytes());
                }
                client.getInputStream().transferTo(System.out);
                client.waitFor();
            }
        }
    }
}
