//! Programs that search before they log in, or whose defaults go beyond the basic mechanisms.

use std::fs;
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::path::Path;

use hsm_e2e::{CommandOutput, Token, run, tool};

/// Runs shell commands. `tool` is pkcs11-tool, and `uri LABEL` prints the URI of a private key.
fn shell(token: &Token, commands: &str) -> CommandOutput {
    let prelude = r#"
tool() { pkcs11-tool --module "$PKCS11_MODULE_PATH" --login --pin "$PIN" "$@"; }
uri() { echo "pkcs11:token=web;object=$1;type=private;pin-value=$PIN"; }
"#;
    let script = format!("{prelude}{commands}");
    let mut command = token.command(Path::new("sh"), &["-ec", &script]);
    run(command.env("PKCS11_MODULE_PATH", Token::library()).env("PIN", Token::PIN))
}

/// Stores a self-signed certificate for the key `rsa`, and writes it to `rsa.pem`.
fn certify(token: &Token) {
    let request = r#"openssl req -x509 -engine pkcs11 -keyform engine -key "$(uri rsa)" \
        -subj /CN=client -addext keyUsage=digitalSignature,nonRepudiation -out rsa.pem"#;
    shell(token, request).success();
    token.installation().as_user("web", "object create --label rsa --file rsa.pem").success();
}

fn change_readers(token: &Token, option: &str) {
    let uid = rustix::process::getuid().as_raw();
    let command = format!("user public-readers --{option} uid:{uid}");
    token.installation().as_user("web", &command).success();
}

#[test]
#[ignore = "needs openvpn, opensc, gnutls, openssl, pkcs11-engine"]
fn public_readers_find_certificates_before_the_login() {
    let token = Token::start();
    certify(&token);
    let store = "tool --write-object rsa.pem --type data --label hidden --private";
    shell(&token, store).success();
    let show = || shell(&token, "openvpn --show-pkcs11-ids $PKCS11_MODULE_PATH");
    let check_hidden = || {
        let output = show();
        assert!(!output.stdout.contains("CN=client"), "{output:?}");
        assert!(output.stderr.contains("user public-readers"), "{output:?}");
    };
    check_hidden();
    shell(&token, "pkcs11-tool --module $PKCS11_MODULE_PATH --generate-random 16 -o r").success();

    change_readers(&token, "add");
    assert!(show().stdout.contains("CN=client"), "{:?}", show());
    let listed = shell(&token, "pkcs11-tool --module $PKCS11_MODULE_PATH -O").stdout;
    assert!(listed.contains("Certificate Object") && listed.contains("Public Key"), "{listed}");
    assert!(!["Private Key", "Secret Key", "hidden"].iter().any(|text| listed.contains(text)));
    let listed = shell(&token, "p11tool --provider $PKCS11_MODULE_PATH --list-all-certs").stdout;
    assert!(listed.contains("object=rsa"), "{listed}");

    change_readers(&token, "remove");
    check_hidden();
}

#[test]
#[ignore = "needs curl, python3, openssl, pkcs11-engine"]
fn curl_authenticates_with_certificate_and_key_on_the_token() {
    let server = r#"
import socket, ssl
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("server.pem", "server.key")
context.load_verify_locations("rsa.pem")
context.verify_mode = ssl.CERT_REQUIRED
with context.wrap_socket(socket.socket(fileno=0).accept()[0], server_side=True) as connection:
    connection.recv(4096)
    name = connection.getpeercert()["subject"][0][0][1]
    connection.send(f"HTTP/1.0 200 OK\r\nContent-Length: {len(name)}\r\n\r\n{name}".encode())
"#;
    let token = Token::start();
    certify(&token);
    change_readers(&token, "add");
    let request = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=server \
                   -addext subjectAltName=IP:127.0.0.1 -keyout server.key -out server.pem";
    shell(&token, request).success();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let mut command = token.command(&tool::require("python3"), &["-c", server]);
    let mut server = command.stdin(OwnedFd::from(listener)).spawn().unwrap();
    let fetch = format!(
        "curl -sS --noproxy '*' --cacert server.pem --key \"$(uri rsa)\" \
         --cert 'pkcs11:token=web;object=rsa;type=cert' https://{address}"
    );
    let output = shell(&token, &fetch);
    server.kill().unwrap();
    server.wait().unwrap();
    assert_eq!(output.stdout, "client", "{output:?}");
}

#[test]
#[ignore = "needs pypi, openssl, pkcs11-engine"]
fn pyhanko_signs_with_pss() {
    let script = r#"
import io, sys
from pyhanko.keys import load_cert_from_pemder
from pyhanko.pdf_utils import generic, reader, writer
from pyhanko.sign import pkcs11, signers, validation
from pyhanko_certvalidator import ValidationContext
document = writer.PdfFileWriter()
contents = document.add_object(generic.StreamObject(stream_data=b""))
document.insert_page(writer.PageObject(contents=contents, media_box=(0, 0, 100, 100)))
with pkcs11.open_pkcs11_session(sys.argv[1], slot_no=0, user_pin=sys.argv[2]) as session:
    signer = pkcs11.PKCS11Signer(session, cert_label="rsa", key_label="rsa", prefer_pss=True)
    signed = signers.sign_pdf(document, signers.PdfSignatureMetadata(field_name="a"), signer)
[signature] = reader.PdfFileReader(io.BytesIO(signed.getvalue())).embedded_signatures
context = ValidationContext(trust_roots=[load_cert_from_pemder("rsa.pem")])
status = validation.validate_pdf_signature(signature, context)
assert status.intact and status.valid and status.pkcs7_signature_mechanism == "rsassa_pss"
"#;
    let token = Token::start();
    certify(&token);
    let python = tool::from_environment("pypi", "python3");
    run(token.command(&python, &["-c", script]).arg(Token::library()).arg(Token::PIN)).success();
}

#[test]
#[ignore = "needs opensc, openssl, pkcs11-engine"]
fn openssl_and_pkcs11_tool_work_with_their_defaults() {
    let token = Token::start();
    let hsm = |command: &str| token.installation().as_user("web", command);
    let generate = "key generate-asymmetric-pair";
    hsm(&format!("{generate} ec --curve p256 --label dh --usage derive --with readable-secrets"))
        .success();
    hsm("key set-names dh --id 0d --own-label").success();
    let commands = r#"
tool --keypairgen --key-type rsa:2048 --usage-decrypt --label mail --id 0e \
    --allowed-mechanisms RSA-PKCS,RSA-PKCS-OAEP,SHA256-RSA-PKCS
for key in rsa dh mail; do
    tool --read-object --type pubkey --label $key -o $key.der
done
echo text > text
openssl dgst -engine pkcs11 -keyform engine -sign "$(uri rsa)" -sigopt rsa_padding_mode:pss \
    -out pss text
openssl dgst -keyform der -verify rsa.der -sigopt rsa_padding_mode:pss -signature pss text

openssl pkeyutl -encrypt -pubin -keyform der -inkey mail.der -in text -out sealed
tool --decrypt -m RSA-PKCS --id 0e -i sealed -o opened
cmp text opened

openssl genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-256 -out peer.key
openssl pkey -in peer.key -pubout -outform der -out peer.der
openssl pkeyutl -derive -inkey peer.key -peerform der -peerkey dh.der -out expected
tool --derive -m ECDH1-DERIVE --id 0d -i peer.der -o first
openssl pkeyutl -derive -engine pkcs11 -keyform engine -inkey "$(uri dh)" -peerform der \
    -peerkey peer.der -out second
cmp expected first
cmp expected second
"#;
    shell(&token, commands).success();
    for key in ["mail", "dh"] {
        hsm(&format!("cert csr --key {key} --dns example.org --out {key}.csr")).success();
        let verified = shell(&token, &format!("openssl req -in {key}.csr -noout -verify 2>&1"));
        assert!(verified.stdout.contains("verify OK"), "{verified:?}");
    }
}

#[test]
#[ignore = "needs opensc, openssl, pkcs11-provider"]
fn decryption_key_signs_only_its_own_request() {
    let token = Token::start();
    let commands = r#"
tool --keypairgen --key-type rsa:2048 --usage-decrypt --label mail --id 0e
export PKCS11_PROVIDER_MODULE=$PKCS11_MODULE_PATH
openssl req -new -provider default -provider pkcs11 -subj /CN=mail -out mail.csr \
    -key "pkcs11:object=mail;type=private?pin-value=$PIN"
openssl req -in mail.csr -noout -verify 2>&1 | grep 'verify OK'
if tool --sign -m SHA256-RSA-PKCS --id 0e -i mail.csr -o signature; then exit 1; fi
"#;
    shell(&token, commands).success();
}

#[test]
#[ignore = "needs opensc"]
fn pkcs11_tool_self_test_passes_with_sha1_sign() {
    let token = Token::start();
    let generate = "key generate-asymmetric-pair rsa --label old --with sha1-sign";
    for command in ["key delete rsa --yes", generate] {
        token.installation().as_user("web", command).success();
    }
    shell(&token, "tool --test | grep 'No errors'").success();
}

#[test]
#[ignore = "needs java"]
fn java_wraps_keys_and_needs_no_login_for_random_numbers() {
    let source = r#"
import java.security.*;
import java.util.*;
import javax.crypto.*;
import javax.crypto.spec.*;

class Wrap {
    public static void main(String[] arguments) throws Exception {
        String settings = "--name = hsm\nslotListIndex = 0\nlibrary = \"" + arguments[0] + "\"\n"
            + "attributes(*,CKO_SECRET_KEY,*) = { CKA_EXTRACTABLE = true CKA_SENSITIVE = false }";
        Provider provider = Security.getProvider("SunPKCS11").configure(settings);
        SecureRandom.getInstance("PKCS11", provider).nextBytes(new byte[16]);
        KeyStore.getInstance("PKCS11", provider).load(null, arguments[1].toCharArray());
        KeyGenerator generator = KeyGenerator.getInstance("AES", provider);
        generator.init(256);
        Key key = generator.generateKey();

        KeyPair recipient = KeyPairGenerator.getInstance("RSA", "SunRsaSign").generateKeyPair();
        Cipher token = Cipher.getInstance("RSA/ECB/PKCS1Padding", provider);
        token.init(Cipher.WRAP_MODE, recipient.getPublic());
        Cipher software = Cipher.getInstance("RSA/ECB/PKCS1Padding", "SunJCE");
        software.init(Cipher.UNWRAP_MODE, recipient.getPrivate());
        Key copy = software.unwrap(token.wrap(key), "AES", Cipher.SECRET_KEY);
        if (!Arrays.equals(block(key, provider), block(copy, Security.getProvider("SunJCE")))) {
            System.exit(1);
        }
        for (int i = 0; i < 400; i++) block(new SecretKeySpec(new byte[16], "AES"), provider);
    }

    static byte[] block(Key key, Provider provider) throws Exception {
        Cipher cipher = Cipher.getInstance("AES/ECB/NoPadding", provider);
        cipher.init(Cipher.ENCRYPT_MODE, key);
        return cipher.doFinal(new byte[16]);
    }
}
"#;
    let token = Token::start();
    fs::write(token.installation().path("Wrap.java"), source).unwrap();
    let mut java = token.command(&tool::require("java"), &["-XX:TieredStopAtLevel=1", "Wrap.java"]);
    run(java.arg(Token::library()).arg(Token::PIN)).success();
}
