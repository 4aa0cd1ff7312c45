//! Passes each TOML block of the README and the manual to the program that reads it.
//!
//! A block belongs to the proxy, unless its first line names another program's file, as in
//! `# /etc/hsm-engine/engine.toml`. The answers of `hsm setup` have their own tests instead,
//! because that command changes the machine.

use std::fs;
use std::path::Path;
use std::process::Command;

use hsm_e2e::{CommandOutput, binary, run, write_private};
use toml::Table;

use super::complete_examples;
use crate::testbed::{self, read_page, source_path};

/// The name of a table that no program knows, and that sorts after those that they know.
const END: &str = "zz-end-of-example";

/// Part of the warning that every PostgreSQL stream gets, because the proxy can't read that file.
const REMINDER: &str = "trust or peer in pg_hba.conf";

/// A valid replacement for the abbreviated backup recipient.
const RECIPIENT: &str = "age1zvkyg2lqzraa2lnjvqej32nkuu0ues2s82hzrye869xeexvn73equnujwj";

#[test]
fn the_proxy_and_the_engine_accept_the_examples() {
    assert_accepted(&[Reader::Proxy, Reader::Engine]);
}

#[test]
#[ignore = "slow"]
fn the_other_programs_accept_the_examples() {
    assert_accepted(&[Reader::StoreLink, Reader::DeviceLink, Reader::Kms, Reader::Pkcs11]);
}

/// The other blocks are excerpts, for a file that already has its listeners.
#[test]
fn complete_configurations_listen_on_port_443_and_get_no_warning() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("example.toml");
    let mut count = 0;
    let readme = Example::all().into_iter().filter(|example| example.page == "../README.md");
    let readme = readme.map(|Example { page, text }| (page, text));
    for (page, text) in readme.chain(complete_examples()) {
        let config: Table = text.parse().unwrap();
        let listen = config.get("proxy").and_then(|proxy| proxy.get("listen"));
        assert_eq!(listen, Some(&vec!["0.0.0.0:443", "[::]:443"].into()), "{page}:\n{text}");
        let mut check = Command::new(binary("hsm-proxy"));
        check.args(["check", "--config"]).arg(&file);
        if let Err(output) = syntax_only(check, &file, &text) {
            panic!("{page}:\n{text}\n{output:?}");
        }
        count += 1;
    }
    assert!(count > 10, "{count} configurations");
}

#[test]
fn no_stream_of_the_manual_is_open_to_everybody() {
    let page = "samples/hsm-proxy-complete.toml";
    let sample = Example { page: page.to_owned(), text: read_page(page) };
    let mut count = 0;
    for Example { page, text } in Example::all().into_iter().chain([sample]) {
        if !text.contains("[[stream]]") {
            continue;
        }
        let config: Table = text.parse().unwrap();
        for stream in config["stream"].as_array().unwrap() {
            let requires_certificate = stream.get("client-auth") == Some(&"require".into());
            assert!(stream.get("allow").is_some() || requires_certificate, "{page}: {stream}");
            count += 1;
        }
    }
    assert!(count > 5, "{count} streams");
}

fn assert_accepted(readers: &[Reader]) {
    let directory = tempfile::tempdir().unwrap();
    let examples = Example::all();
    let mut failures = Vec::new();
    for &reader in readers {
        let own: Vec<_> = examples.iter().filter(|it| it.reader() == Some(reader)).collect();
        let misspelled = format!("{}\nmisspelled = 1\n", own[0].text);
        assert!(reader.parse(&misspelled, directory.path()).is_err(), "{reader:?}: {misspelled}");
        for Example { page, text } in own {
            if let Err(output) = reader.parse(text, directory.path()) {
                failures.push(format!("{page}:\n{text}\n{}{}", output.stdout, output.stderr));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

struct Example {
    page: String,
    text: String,
}

impl Example {
    fn all() -> Vec<Self> {
        let entries = fs::read_dir(source_path("../../../../docs")).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let others = ["../README.md", "internals/control.md"].map(str::to_owned);
        let pages = names.filter(|name| name.ends_with(".md")).chain(others);
        let mut examples = Vec::new();
        for page in pages {
            let text = read_page(&page);
            let blocks = text.split("```").filter_map(|block| block.strip_prefix("toml\n"));
            examples.extend(blocks.map(|text| Self { page: page.clone(), text: text.to_owned() }));
        }
        examples
    }

    /// Returns `None` for the answers of `hsm setup`, and for the quick start's file. Only `dev`
    /// accepts that, and the test of the quick start runs it.
    fn reader(&self) -> Option<Reader> {
        let directory = self.text.strip_prefix("# /etc/").and_then(|path| path.split_once('/'));
        Some(match (directory.map(|(directory, _)| directory), self.page.as_str()) {
            (Some("hsm-engine"), _) | (None, "audit-log.md" | "docker.md") => Reader::Engine,
            (Some("hsm-store-link"), _) => Reader::StoreLink,
            (Some("hsm-device-link"), _) => Reader::DeviceLink,
            (Some("hsm-kms"), _) | (None, "kms-transit.md") => Reader::Kms,
            (Some("hsm"), _) => Reader::Pkcs11,
            (_, "setup.md" | "first-site.md") if !self.text.contains("[[site]]") => return None,
            (_, "quick-start.md" | "key-machine-reference.md") => return None,
            _ if self.text.contains("\nweb-server = ") => return None,
            _ => Reader::Proxy,
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Reader {
    Proxy,
    Engine,
    StoreLink,
    DeviceLink,
    Kms,
    Pkcs11,
}

impl Reader {
    fn parse(self, text: &str, directory: &Path) -> Result<(), CommandOutput> {
        let file = directory.join("example.toml");
        let check = |program: &str| {
            let mut command = Command::new(binary(program));
            command.args(["check", "--config"]).arg(&file);
            command
        };
        match self {
            Self::Proxy => syntax_only(check("hsm-proxy"), &file, &complete(text, directory)),
            Self::DeviceLink => syntax_only(check("hsm-device-link"), &file, text),
            Self::Engine => {
                up_to_end(check("hsm-engine"), &file, &text.replace("age1…", RECIPIENT))
            }
            Self::StoreLink => up_to_end(check("hsm-store-link"), &file, text),
            Self::Kms => up_to_end(check("hsm-kms"), &file, text),
            Self::Pkcs11 => {
                let mut command = Command::new(binary("hsm"));
                command.args(["pkcs11", "check", "--library"]).arg(binary("libhsm_pkcs11.so"));
                command.env("HSM_PKCS11_CONFIG", &file);
                up_to_end(command, &file, text)
            }
        }
    }
}

/// Fails if the check does, and also if it warns.
fn syntax_only(mut check: Command, file: &Path, text: &str) -> Result<(), CommandOutput> {
    write_private(file, text);
    let output = run(check.arg("--syntax-only"));
    let is_warning = |line: &str| line.starts_with("warning") && !line.contains(REMINDER);
    let has_warning = output.stdout.lines().any(is_warning);
    if output.code == Some(0) && !has_warning { Ok(()) } else { Err(output) }
}

/// Parses `text` with a program whose `check` would then use the paths and addresses in it. An
/// unknown table at the end stops the program, and must be the first error that it finds.
fn up_to_end(mut check: Command, file: &Path, text: &str) -> Result<(), CommandOutput> {
    write_private(file, &format!("{text}\n[{END}]\n"));
    let output = run(&mut check);
    if output.stderr.contains(END) || output.stdout.contains(END) { Ok(()) } else { Err(output) }
}

/// Adds what an excerpt of the proxy's configuration takes for granted.
fn complete(text: &str, directory: &Path) -> String {
    fs::create_dir_all(directory.join("sites")).unwrap();
    let included = "[[site]]\nhost = 'shop.example'\ncert = '/a.pem'\nto = 'respond:200'\n";
    write_private(&directory.join("sites/shop.toml"), included);
    // Keys without a table belong to a site.
    let has_table = text.lines().any(|line| line.trim_start().starts_with('['));
    let site = "[[site]]\nhost = 'a.example'\ncert = '/a.pem'\nto = 'http://127.0.0.1:1'\n";
    let text = if has_table { text.to_owned() } else { format!("{site}{text}") };
    let Ok(mut config) = text.parse::<Table>() else { return text };
    if !config.contains_key("acme") {
        testbed::set(&mut config, "acme", "terms-agreed", true);
    }
    if config.get("proxy").and_then(|proxy| proxy.get("listen")).is_none() {
        testbed::set(&mut config, "proxy", "listen", vec!["0.0.0.0:443"]);
    }
    config.to_string()
}
