//! Tests of the configuration file.

use super::*;

const ETCD: &str = "[etcd]\nendpoints = ['http://127.0.0.1:2379']\n";

#[test]
fn the_sample_shows_every_key_with_its_default() {
    let sample = include_str!("../../link.sample.toml");
    let every_key: String = sample
        .lines()
        .map(|line| line.strip_prefix("#= ").unwrap_or(line))
        .flat_map(|line| [line, "\n"])
        .collect();
    assert_eq!(Config::parse(&every_key), Err(ConfigError::TwoStores));
    let (with_etcd, postgres) = every_key.split_at(every_key.find("\n[postgres]").unwrap());
    let account = Config::parse(postgres).unwrap().postgres.unwrap().account();
    let default = Config::parse("[postgres]\nhosts = ['db']").unwrap().postgres.unwrap();
    assert_eq!((account.database, account.user), (default.database, default.user));
    assert!(account.password_file.is_some() && account.tls.unwrap().client.is_some());
    let mut config = Config::parse(with_etcd).unwrap();
    // The etcd endpoints have no default.
    let etcd = config.etcd.take().unwrap();
    assert_eq!(etcd.endpoints.len(), 3);
    assert!(etcd.tls().unwrap().client.is_some());
    assert_eq!(config, Config::default());
    assert!(Config::parse(sample).unwrap().etcd.unwrap().tls().unwrap().client.is_none());
    let keys =
        every_key.lines().filter(|line| line.contains(" = ") && !line.starts_with('#')).count();
    assert_eq!(keys, 15, "a key of the configuration is missing in the sample");
}

#[test]
fn errors_report_their_line_and_advice() {
    for (text, expected) in [
        ("socket_dir = '/run'", "line 1: unknown key `socket_dir`; did you mean `socket-dir`?"),
        ("\n[etcd]\nendpoint = []", "line 3: unknown key `endpoint`; did you mean `endpoints`?"),
        (
            "[etcd]\nendpoints = 'https://a:2379'",
            "line 2: write it in brackets: ['https://a:2379'] (key `endpoints`)",
        ),
        (
            "[etcd]\nendpoints = []",
            "line 2: expected at least one address, got an empty list (key `endpoints`)",
        ),
        ("log = 'inof'", "line 1: \"inof\" is not a log level: write \"info\" (key `log`)"),
        ("socket-dir = ''", "line 1: expected a path, got an empty string (key `socket-dir`)"),
        (
            "",
            "no shared store: add an [etcd] table with endpoints, or a [postgres] table with hosts",
        ),
        ("[postgres]\nhost = 'db'", "line 2: unknown key `host`; did you mean `hosts`?"),
        (
            "[postgres]\nhosts = ['db']\nuser = ''",
            "line 3: expected a single-line name of 1 to 63 bytes (key `user`)",
        ),
        ("[postgres]\nhosts = ['db']\nkey = '/a.key'", "set both certificate and key, or neither"),
    ] {
        assert_eq!(Config::parse(text).unwrap_err().to_string(), expected, "{text}");
    }
    for text in ["cluster = 'a/b'", "[etcd]\nendpoints = ['10.0.0.1:2379']"] {
        let error = Config::parse(text).unwrap_err().to_string();
        assert!(error.starts_with("line ") && error.contains("(key `"), "{error}");
    }
    let insecure = [ETCD, "certificate = '/a.pem'\nkey = '/a.key'"].concat();
    assert_eq!(Config::parse(&insecure), Err(ConfigError::NoCa));
    let half = [ETCD, "key = '/key.pem'"].concat();
    assert_eq!(Config::parse(&half), Err(ConfigError::HalfACertificate));
}

#[test]
fn a_misplaced_password_is_not_echoed() {
    for line in ["hosts = ['postgres://hsm:sesame@db']", "password = 'sesame'"] {
        let error = Config::parse(&format!("[postgres]\n{line}")).unwrap_err().to_string();
        assert!(error.starts_with("line 2: ") && !error.contains("sesame"), "{error}");
    }
}

#[test]
fn utf8_utf16_and_byte_order_marks_are_accepted() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("link.toml");
    let text = ["cluster = 'web'\r\n", ETCD].concat();
    let utf16 = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for encoded in [text.clone().into(), [b"\xef\xbb\xbf", text.as_bytes()].concat(), utf16] {
        std::fs::write(&path, encoded).unwrap();
        assert_eq!(Config::load(&path).unwrap().cluster.to_string(), "web");
    }
}
