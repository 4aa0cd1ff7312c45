import java.io.*;
import java.security.*;
import java.security.cert.CertificateFactory;
import java.util.HexFormat;
import java.util.concurrent.Executors;
import javax.net.ssl.*;

/** The driver protocol of the Java clients. */
class Client {
    static final boolean HTTP2 = System.getenv("VERSION").equals("2");

    record Reply(Object version, int status, String digest) {}

    interface Sender {
        Reply send(String action, String url, File file, long rate) throws Exception;
    }

    static void serve(Sender sender) {
        var threads = Executors.newCachedThreadPool();
        System.out.println("ready");
        new BufferedReader(new InputStreamReader(System.in)).lines().forEach(line -> {
            var words = line.split(" ");
            threads.execute(() -> System.out.println(words[0] + " " + exchange(sender, words)));
        });
    }

    static String exchange(Sender sender, String[] words) {
        try {
            var reply = sender.send(words[1], words[2], new File(words[3]), Long.valueOf(words[4]));
            var version = reply.version.toString().contains("2") ? "2" : "1.1";
            return version + " " + reply.status + " " + reply.digest;
        } catch (Exception error) {
            error.printStackTrace();
            return error.toString();
        }
    }

    static String digest(InputStream body, long rate) {
        try (body) {
            var digest = MessageDigest.getInstance("SHA-256");
            var buffer = new byte[16384];
            for (int length; (length = body.read(buffer)) >= 0; ) {
                digest.update(buffer, 0, length);
                if (rate > 0) Thread.sleep(1000 * length / rate);
            }
            return HexFormat.of().formatHex(digest.digest());
        } catch (Exception error) {
            throw new RuntimeException(error);
        }
    }

    static X509TrustManager trust() throws Exception {
        var store = KeyStore.getInstance("JKS");
        store.load(null);
        var parser = CertificateFactory.getInstance("X.509");
        store.setCertificateEntry("ca", parser.generateCertificate(new FileInputStream("ca.crt")));
        var factory = TrustManagerFactory.getInstance("PKIX");
        factory.init(store);
        return (X509TrustManager) factory.getTrustManagers()[0];
    }

    static SSLContext tls() throws Exception {
        var context = SSLContext.getInstance("TLS");
        context.init(null, new TrustManager[] {trust()}, null);
        return context;
    }
}
