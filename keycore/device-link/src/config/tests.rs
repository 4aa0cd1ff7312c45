//! Tests of the configuration file. None of them opens a device.

use super::*;

const URI: &str = "uri = 'pkcs11:?module-name=x'\n";

fn parse(text: &str) -> Result<Config, String> {
    Config::parse(text, Path::new("/etc/link/main.toml"), |_| None)
        .map_err(|error| error.to_string())
}

fn error(text: &str) -> String {
    parse(text).err().unwrap()
}

#[test]
fn the_sample_shows_the_defaults() {
    let sample = include_str!("../../device.sample.toml");
    let is_setting = |line: &&str| line.starts_with(|c: char| c.is_ascii_alphabetic());
    let lines =
        sample.lines().map(|line| line.strip_prefix('#').filter(is_setting).unwrap_or(line));
    let summary = |text: &str| {
        let Config { name, socket_dir, timeouts, max_memory, child, log, .. } =
            parse(text).unwrap();
        let Settings { pin_records, sessions, .. } = child;
        format!("{:?}", (name, socket_dir, timeouts, max_memory, pin_records, sessions, log))
    };
    assert_eq!(summary(&lines.collect::<Vec<_>>().join("\n")), summary(sample));
}

#[test]
fn the_pin_comes_from_the_file_then_the_uri_then_systemd() {
    let credentials = tempfile::tempdir().unwrap();
    let pin_file = |text: &str| {
        let variable =
            |name: &str| (name == "CREDENTIALS_DIRECTORY").then(|| credentials.path().into());
        Config::parse(text, Path::new("/etc/link/main.toml"), variable).unwrap().child.pin_file
    };
    assert_eq!(pin_file(URI), None);
    std::fs::write(credentials.path().join("pin"), "1").unwrap();
    assert_eq!(pin_file(URI), Some(credentials.path().join("pin")));
    let with_source = "uri = 'pkcs11:?module-name=x&pin-source=/p'\n";
    assert_eq!(pin_file(with_source), Some("/p".into()));
    assert_eq!(pin_file(&format!("{with_source}pin-file = 'q'")), Some("/etc/link/q".into()));
}

#[test]
fn errors_name_the_setting_and_never_a_secret() {
    assert!(error("").contains("`uri` is missing"));
    assert!(error(&format!("{URI}session = 1")).contains("did you mean `sessions`?"));
    assert!(error(&format!("{URI}sessions = 0")).contains("line 2"));
    assert!(error(&format!("{URI}call-timeout = '2m'")).contains("call-timeout"));
    assert!(error(&format!("{URI}[env]\n'A=B' = ''")).contains("not a valid variable"));
    for text in [
        "uri = 'pkcs11:?module-name=x&pin-value=271828'",
        "uri = 'aws-kms:eu-west-1'\n[env]\nAWS_SECRET_ACCESS_KEY = '271828'",
    ] {
        assert!(!error(text).contains("271828"));
    }
}

#[test]
fn a_tpm_needs_the_resource_manager() {
    let tpm = "uri = 'pkcs11:?module-path=/usr/lib/libtpm2_pkcs11.so.1'\n";
    let config = parse(tpm).unwrap();
    assert!(config.is_machine_bound());
    assert_eq!(config.env[TPM_INTERFACE], "device:/dev/tpmrm0");
    let with = |interface| format!("{tpm}[env]\n{TPM_INTERFACE} = '{interface}'");
    for interface in ["device:/dev/tpm0", "device", "", "libtss2-tcti-device.so.0:/dev/tpm1"] {
        assert!(error(&with(interface)).contains("/dev/tpmrm0"), "{interface}");
    }
    for interface in ["device:/dev/tpmrm1", "tabrmd", "swtpm:path=/s"] {
        assert!(parse(&with(interface)).is_ok(), "{interface}");
    }
    assert!(!parse(URI).unwrap().is_machine_bound());
}
