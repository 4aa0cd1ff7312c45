//! AES-GCM through language bindings, which pass their own IV.

use std::fs;
use std::path::Path;

use hsm_e2e::{CommandOutput, Token, run, tool};

/// Runs a program that encrypts and decrypts with the kind of IV that its last argument names.
fn round_trip(token: &Token, program: &Path, arguments: &[&str], iv: &str) -> CommandOutput {
    run(token.command(program, arguments).arg(Token::library()).args([Token::PIN, iv]))
}

/// With the default settings, a random IV works. The refusal of a zero IV names the setting.
fn check_binding(token: &Token, program: &Path, arguments: &[&str]) {
    round_trip(token, program, arguments, "random").success();
    let zero = round_trip(token, program, arguments, "zero");
    assert!(zero.code != Some(0) && !zero.stdout.contains("encrypted"), "{zero:?}");
    assert!(zero.stderr.contains("all-zero") && zero.stderr.contains("gcm-iv"), "{zero:?}");
}

#[test]
#[ignore = "needs pykcs11"]
fn pykcs11_encrypts_with_its_own_iv() {
    let script = r#"
import os, sys, PyKCS11
library = PyKCS11.PyKCS11Lib()
library.load(sys.argv[1])
session = library.openSession(0)
session.login(sys.argv[2])
[key] = session.findObjects([(PyKCS11.CKA_LABEL, "aes")])
iv = bytes(12) if sys.argv[3] == "zero" else os.urandom(12)
sealed = session.encrypt(key, b"hello", PyKCS11.AES_GCM_Mechanism(iv, b"aad", 128))
print("encrypted")
assert bytes(session.decrypt(key, sealed, PyKCS11.AES_GCM_Mechanism(iv, b"aad", 128))) == b"hello"
"#;
    let python = tool::python(&["PyKCS11"]);
    check_binding(&Token::start(), &python, &["-c", script]);
}

#[test]
#[ignore = "needs pypi"]
fn python_pkcs11_encrypts_with_its_own_iv() {
    let script = r#"
import os, sys, pkcs11
from pkcs11 import GCMParams, Mechanism
with pkcs11.lib(sys.argv[1]).get_token(token_label="web").open(user_pin=sys.argv[2]) as session:
    key = session.get_key(label="aes")
    iv = bytes(12) if sys.argv[3] == "zero" else os.urandom(12)
    sealed = key.encrypt(b"hello", mechanism=Mechanism.AES_GCM, mechanism_param=GCMParams(iv))
    print("encrypted")
    opened = key.decrypt(sealed, mechanism=Mechanism.AES_GCM, mechanism_param=GCMParams(iv))
    assert opened == b"hello"
"#;
    let python = tool::from_environment("pypi", "python3");
    let token = Token::start();
    check_binding(&token, &python, &["-c", script]);
    // A program that relies on its `bytes` being overwritten can opt in.
    token.write_settings("", "gcm-iv = \"token\"");
    round_trip(&token, &python, &["-c", script], "zero").success();
}

#[test]
#[ignore = "variant of pykcs11_encrypts_with_its_own_iv; needs java"]
fn java_encrypts_with_its_own_iv_or_the_providers() {
    let source = r#"
import java.security.*;
import javax.crypto.*;
import javax.crypto.spec.*;

class Gcm {
    public static void main(String[] arguments) throws Exception {
        String settings = "--name = hsm\nslotListIndex = 0\nlibrary = \"" + arguments[0] + "\"";
        Provider provider = Security.getProvider("SunPKCS11").configure(settings);
        KeyStore store = KeyStore.getInstance("PKCS11", provider);
        store.load(null, arguments[1].toCharArray());
        Key key = store.getKey("aes", null);
        Cipher cipher = Cipher.getInstance("AES/GCM/NoPadding", provider);
        byte[] iv = new byte[12];
        if (arguments[2].equals("random")) new SecureRandom().nextBytes(iv);
        if (arguments[2].equals("none")) cipher.init(Cipher.ENCRYPT_MODE, key);
        else cipher.init(Cipher.ENCRYPT_MODE, key, new GCMParameterSpec(128, iv));
        AlgorithmParameters parameters = cipher.getParameters();
        cipher.updateAAD("aad".getBytes());
        byte[] sealed = cipher.doFinal("hello".getBytes());
        System.out.println("encrypted");
        cipher.init(Cipher.DECRYPT_MODE, key, parameters);
        cipher.updateAAD("aad".getBytes());
        if (!new String(cipher.doFinal(sealed)).equals("hello")) System.exit(1);
    }
}
"#;
    let java = tool::require("java");
    let token = Token::start();
    fs::write(token.installation().path("Gcm.java"), source).unwrap();
    let arguments = ["-XX:TieredStopAtLevel=1", "Gcm.java"];
    check_binding(&token, &java, &arguments);
    round_trip(&token, &java, &arguments, "none").success();
}

/// `cargo xtask test --manual go_crypto11`
#[test]
#[ignore = "manual: installs the Go toolchain; needs crypto11"]
fn go_crypto11_encrypts_with_its_own_iv() {
    let source = r#"
package main

import (
    "crypto/rand"
    "os"

    "github.com/ThalesIgnite/crypto11"
)

func must[T any](value T, err error) T {
    if err != nil {
        panic(err)
    }
    return value
}

func main() {
    config := crypto11.Config{Path: os.Args[1], Pin: os.Args[2], TokenLabel: "web"}
    nonce := make([]byte, 12)
    must(rand.Read(nonce))
    gcm := must(must(must(crypto11.Configure(&config)).FindKey(nil, []byte("aes"))).NewGCM())
    sealed := gcm.Seal(nil, nonce, []byte("hello"), []byte("aad"))
    if string(must(gcm.Open(nil, nonce, sealed, []byte("aad")))) != "hello" {
        os.Exit(1)
    }
}
"#;
    let go = tool::require("go");
    let token = Token::start();
    fs::write(token.installation().path("gcm.go"), source).unwrap();
    let mut build = token.command(&go, &["build", "gcm.go"]);
    build.envs([("GO111MODULE", "off"), ("GOPATH", "/usr/share/gocode")]);
    run(build.env("GOCACHE", token.installation().path("cache"))).success();
    let program = token.installation().path("gcm");
    round_trip(&token, &program, &[], "random").success();
}
