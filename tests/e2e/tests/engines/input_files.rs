//! A FIFO or `/dev/zero` in place of an input file gets a quick error that names the file.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use hsm_e2e::{Installation, InstallationOptions, Program, address, binary, self_signed, tool};
use rustix::fs::{CWD, Mode, mkfifoat};

/// A valid proxy site, to which each case adds settings.
const SITE: &str = "[[site]]\nhost = \"localhost\"\ncert = \"a.pem\"\nto = \"http://PEER\"\n";

/// Command lines, with `FILE` for the file under test and `PEER` for a reserved address.
const COMMANDS: [&str; 17] = [
    "hsm-engine check --config FILE",
    "hsm-store-link check --config FILE",
    "hsm-proxy check --config FILE",
    "hsm-proxy run --config FILE",
    "hsm-loadtest handshakes --connect PEER --ca FILE",
    "hsm --user web --password-file FILE key list",
    "hsm --engine tcp://PEER --tls-ca FILE --tls-certificate a.pem --tls-key a.key key list",
    "hsm --engine tcp://PEER --tls-ca a.pem --tls-certificate a.pem --tls-key FILE key list",
    "hsm backup verify a.pem --identity FILE",
    "hsm pkcs11 check --library FILE",
    "hsm --user alice --password-file alice backup verify FILE --identity identity",
    "hsm --user web --password-file web key import --label x --file FILE",
    "hsm --user web --password-file web object create --class data --label x --file FILE",
    "hsm --user web --password-file web site add --cert FILE",
    "hsm --user web --password-file web crypto digest --data-file FILE",
    "hsm --user web --password-file web crypto sign --key a --data-file FILE",
    "hsm audit verify --dir state/audit --public-key FILE",
];

/// Returns configurations of the proxy, with `FILE` for the file under test.
fn configurations(cluster: &Installation) -> Vec<String> {
    let hsm = |password: &str| {
        format!(
            "[hsm]\nengines = [{:?}]\nuser = \"web\"\npassword-file = \"{password}\"\n",
            cluster.socket(0)
        )
    };
    let valid = hsm("web");
    let pool = "[[upstream]]\nname = \"u\"\nservers = [\"https://PEER\"]\n";
    let auth = "client-auth = \"require\"\n";
    vec![
        hsm("FILE") + SITE,
        valid.clone() + &SITE.replace("a.pem", "FILE"),
        format!("{valid}{SITE}{auth}client-ca = \"FILE\"\n"),
        format!("{valid}{SITE}{auth}client-ca = \"a.pem\"\nclient-crl = \"FILE\"\n"),
        format!("{valid}{SITE}ocsp = \"FILE\"\n"),
        format!("{valid}{SITE}error-pages = \"DIRECTORY\"\n"),
        format!("{valid}{}{pool}tls-ca = \"FILE\"\n", SITE.replace("http://PEER", "u")),
    ]
}

#[test]
fn a_fifo_or_a_device_is_rejected_by_every_program() {
    let cluster = Installation::start(InstallationOptions::default());
    cluster.initialize();
    self_signed(&tool::require("openssl"), &cluster.path(""), "a");
    cluster.json("web", "key import --usage tls-server --label a --file a.key");
    cluster.hsm("backup keygen --out identity").success();

    // All cases run at once, because a program waits two seconds for the writer of a FIFO.
    let mut running = Vec::new();
    let [listen, peer] = address::free();
    for kind in ["fifo", "zero"] {
        fs::create_dir(cluster.path(kind)).unwrap();
        let file = format!("{kind}/502.html");
        match kind {
            "fifo" => mkfifoat(CWD, cluster.path(&file), Mode::RUSR | Mode::WUSR).unwrap(),
            _ => std::os::unix::fs::symlink("/dev/zero", cluster.path(&file)).unwrap(),
        }
        let fill = |text: &str| {
            text.replace("FILE", &file)
                .replace("DIRECTORY", kind)
                .replace("PEER", &peer.to_string())
        };
        let mut lines = COMMANDS.map(fill).to_vec();
        for (number, text) in configurations(&cluster).iter().enumerate() {
            let path = format!("{kind}-{number}.toml");
            let text = format!("[proxy]\nlisten = [\"{listen}\"]\n{}", fill(text));
            fs::write(cluster.path(&path), text).unwrap();
            lines.push(format!("hsm-proxy check --config {path}"));
        }
        for line in lines {
            let log = cluster.path(&format!("{}.log", running.len()));
            running.push((start(&cluster, &line, &log), line, file.clone(), log));
        }
    }
    let mut failures = Vec::new();
    for (mut program, line, file, log) in running {
        let code = program.wait(Duration::from_secs(30));
        let output = fs::read_to_string(log).unwrap();
        // The proxy works without an OCSP response or an error page, so they only cause warnings.
        let is_refused = code != Some(0)
            || output.contains("warning: not stapled")
            || output.contains("the built-in pages are used");
        if !is_refused || !output.contains(&file) || !output.contains("regular file") {
            failures.push(format!("{line}: {code:?}: {output}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn hsm_reads_standard_input_and_pipes() {
    let cluster = Installation::start(InstallationOptions::default());
    cluster.initialize();
    for name in ["-", "/dev/stdin"] {
        let line = format!("--user web --password-file web crypto digest --data-file {name}");
        let mut command = cluster.hsm_at(&[0], &line);
        let mut hsm = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        hsm.stdin.take().unwrap().write_all(b"abc").unwrap();
        assert!(hsm.wait_with_output().unwrap().stdout.starts_with(b"ba7816bf8f01cfea"), "{name}");
    }
}

fn start(cluster: &Installation, line: &str, log: &Path) -> Program {
    let (program, arguments) = line.split_once(' ').unwrap();
    let arguments: Vec<_> = arguments.split(' ').collect();
    let mut command = cluster.command(&binary(program), &arguments);
    command.env("HSM_ENGINES", cluster.socket(0));
    let log = File::create(log).unwrap();
    Program::start(command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log))
}
