//! Tests the shipped `docker/compose.yaml`: its documented commands set up a site, and no handshake
//! fails when an engine is killed.

use std::time::Duration;

use hsm_e2e::containers::Project;
use hsm_e2e::{tool, wait};

const COMPOSE: &str = include_str!("../../../../docker/compose.yaml");

const DOCKERFILE: &str = include_str!("../../../../docker/Dockerfile");
const DIRECTORIES: &str = include_str!("../../../../docker/image/directories");

const PASSWORD: &str = "correct horse battery staple";

/// The commands in the comment at the beginning of the file.
fn commands() -> Vec<&'static str> {
    let comment = COMPOSE.lines().take_while(|line| line.starts_with('#'));
    comment.filter_map(|line| line.strip_prefix("#   ")).collect()
}

/// Runs a command of the comment in the container of the engines.
fn exec(project: &Project, command: &str) {
    let (command, file) = match command.split_once(" > ") {
        Some((command, file)) => (command, Some(file)),
        None => (command, None),
    };
    let (user, command) = match command.strip_prefix("--user ") {
        Some(rest) => rest.split_once(' ').map(|(user, rest)| (Some(user), rest)).unwrap(),
        None => (None, command),
    };
    let line = command.strip_prefix("engine ").expect("a command for the engine");
    let output = project.exec("engine", user, line, PASSWORD);
    assert_eq!(output.code, Some(0), "{line}: {}", output.stdout);
    if let Some(file) = file {
        std::fs::write(project.root().join(file), output.stdout).unwrap();
    }
}

#[test]
fn the_dockerfile_has_trust_anchors_and_the_directories_of_the_other_images() {
    let (_, runtime) = DOCKERFILE.rsplit_once("\nFROM ").unwrap();
    assert!(
        runtime.lines().any(|line| line.starts_with("RUN") && line.contains("ca-certificates"))
    );
    // Debian's image already has /tmp.
    for line in
        DIRECTORIES.lines().filter(|line| !line.starts_with('#') && !line.starts_with("tmp "))
    {
        let fields: Vec<_> = line.split_whitespace().collect();
        let [path, mode, uid, gid] = fields[..] else { panic!("{line}") };
        let install = format!("install -d -m {mode} -o {uid} -g {gid} /{path}");
        assert!(runtime.contains(&install), "{install}");
    }
}

#[test]
#[ignore = "needs privileged, python3, iproute2"]
fn the_documented_commands_set_up_a_site_that_survives_an_engine_kill() {
    let [openssl, curl] = tool::require_all(["openssl", "curl"]);
    let python = tool::require("python3");
    let project = Project::prepare();
    let root = project.root();
    let mut engine = None;
    let mut executed = 0;
    for command in commands() {
        if let Some(command) = command.strip_prefix("dc exec ") {
            exec(&project, command);
            executed += 1;
        } else if command == "dc up --detach engine" {
            engine = Some(project.start("engine"));
            wait::until("an engine listens", Duration::from_secs(60), || {
                ["engine-0.sock", "engine-1.sock"]
                    .iter()
                    .all(|name| root.join("sockets").join(name).exists())
                    .then_some(())
            });
        } else if !["alias ", "dc ", "docker load "]
            .iter()
            .any(|prefix| command.starts_with(prefix))
        {
            project.run(command).success();
        }
    }
    assert!(executed >= 6, "too few commands found in the comment of compose.yaml");
    let engine = engine.unwrap();

    // Stands in for the operator's CA.
    let sign = format!(
        "{openssl} req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ca.key \
         -out ca.crt -days 30 \
         -subj /CN=CA && {openssl} x509 -req -in www.csr -CA ca.crt -CAkey ca.key -days 30 \
         -copy_extensions copy \
         -out docker/certs/www.example.org.pem",
        openssl = openssl.display()
    );
    std::fs::create_dir_all(root.join("docker/certs")).unwrap();
    project.run(&sign).success();

    // Replaces the service `backend`, whose image is not available here.
    std::fs::write(root.join("index.html"), "a page\n").unwrap();
    let backend = format!("setsid {} -m http.server 80 >/dev/null 2>&1 &", python.display());
    project.run(&backend).success();
    let proxy = project.start("proxy");
    let port = project.port("proxy");
    let get = format!(
        "{} --silent --show-error --max-time 20 --cacert ca.crt --resolve \
         www.example.org:{port}:127.0.0.1 \
         https://www.example.org:{port}/",
        curl.display()
    );
    wait::until("the proxy answers", Duration::from_secs(60), || {
        let response = project.run(&get);
        (response.stdout == "a page\n").then_some(())
    });

    let plain = format!(
        "{} -sS -o /dev/null -w '%{{redirect_url}}' -H 'Host: www.example.org' 127.0.0.1:8080/a",
        curl.display()
    );
    assert_eq!(project.run(&plain).success(), "https://www.example.org/a");
    project.run("grep '^audit-retention.mib = ' docker/engine.toml").success();

    // The check warns if the proxy could not store certificates from ACME.
    let acme = "[acme]\nterms-agreed = true\ndirectory = 'https://127.0.0.1:1/'\n\
                [hsm]\nuser = 'web'\n\
                [[site]]\nhost = 'shop.example.org'\ncert = 'acme'\nto = 'http://backend'\n";
    std::fs::write(root.join("docker/certs/acme.toml"), acme).unwrap();
    project.run("chmod 644 docker/certs/acme.toml").success();
    let check = ["hsm-proxy", "check", "--config", "/etc/hsm/certs/acme.toml"];
    let report = proxy.exec(&check.map(str::to_owned)).stdout;
    assert!(report.contains("acme.directory") && !report.contains("acme.state-dir"), "{report}");

    // Each curl is a new client with a full handshake.
    let load = format!(
        "n=0; for i in $(seq 60); do [ \"$({get})\" = 'a page' ] && n=$((n+1)); done; echo $n"
    );
    let served = std::thread::scope(|scope| {
        let clients = scope.spawn(|| project.run(&load).success());
        engine.kill(std::fs::read_to_string(root.join("sockets/engine-0.pid")).unwrap().trim());
        clients.join().unwrap()
    });
    assert_eq!(served.trim(), "60", "some handshakes failed");
}
