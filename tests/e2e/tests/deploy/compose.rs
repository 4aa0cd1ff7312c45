//! Tests the shipped `docker/compose.yaml` on a real Docker engine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use hsm_e2e::page::{self, Step};
use hsm_e2e::{KeyInventory, run, tool, wait};
use serde_json::Value;

use crate::docker::{Docker, PAGE, get};
use crate::internal_certificates::old_keys;

const MANUAL: &str = include_str!("../../../../docs/docker.md");
const UPGRADE: &str = include_str!("../../../../docs/older-data.md");
const RELEASED: &str = include_str!("../released/compose-0.2.0.yaml");

const DOCKERFILE: &str = include_str!("../../../../docker/Dockerfile");
const DIRECTORIES: &str = include_str!("../../../../docker/image/directories");

const UP: &str = "docker compose up --detach";
const NAMED: &str = "COMPOSE_PROJECT_NAME=hsm-proxy\n";
const SETUP: &str = "docker compose run --rm setup";
const READY: &str = "docker compose exec proxy hsm-proxy ready --config /etc/hsm/site/proxy.toml";

/// Prints the long-running containers with their start times, the secrets and the site's files.
const STATE: &str = "docker inspect --format '{{.Id}} {{.State.StartedAt}}' $(docker compose ps -q)
    for volume in secrets site; do cat ~/data/volumes/hsm-proxy-trial_$volume/_data/*; done";

#[test]
fn the_dockerfile_has_trust_anchors_and_the_directories_of_the_other_images() {
    let (_, runtime) = DOCKERFILE.rsplit_once("\nFROM ").unwrap();
    assert!(
        runtime.lines().any(|line| line.starts_with("RUN") && line.contains("ca-certificates"))
    );
    // Debian's image already has /tmp.
    // Debian's image has the temporary directories already.
    for line in DIRECTORIES.lines().filter(|line| !line.starts_with('#') && !line.contains("tmp "))
    {
        let fields: Vec<_> = line.split_whitespace().collect();
        let [path, mode, uid, gid] = fields[..] else { panic!("{line}") };
        let install = format!("install -d -m {mode} -o {uid} -g {gid} /{path}");
        assert!(runtime.contains(&install), "{install}");
    }
}

#[test]
#[ignore = "needs docker-compose"]
fn images_are_either_built_or_pulled_from_the_registry() {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docker/compose.yaml");
    for (registry, prefix, policy, expected_builds) in [
        ("", "localhost/hsm-", "never", &["engine", "proxy"][..]),
        ("registry.example.org/team", "registry.example.org/team/hsm-", "missing", &[]),
    ] {
        let mut command = Command::new(tool::from_environment("docker-compose", "docker-compose"));
        command.args(["--file", file, "--env-file", "/dev/null", "config", "--format", "json"]);
        let output = run(command.env("HSM_REGISTRY", registry)).success();
        let project: Value = serde_json::from_str(&output).unwrap();
        let services = project["services"].as_object().unwrap();
        let mut builds = Vec::new();
        for (name, service) in services.iter().filter(|(name, _)| *name != "backend") {
            assert!(service["image"].as_str().unwrap().starts_with(prefix), "{name}: {service}");
            assert_eq!(service["pull_policy"], policy, "{name}");
            builds.extend(service.get("build").map(|_| name.as_str()));
        }
        assert_eq!(builds, expected_builds);
    }
}

#[test]
#[ignore = "needs privileged, iproute2, containerd, dockerd, docker-compose"]
fn up_serves_a_site_that_survives_restarts() {
    let docker = Docker::with_images();
    // Debug programs beside other tests may restart slowly. Real images get the shipped settings.
    if std::env::var_os("HSM_E2E_IMAGES").is_none() {
        docker.run("sed -i '/restart-wait =/s/5s/80s/' proxy.toml");
        docker.append("docker/proxy.toml", "[timeouts]\nhandshake = '90s'\nsign = '80s'\n");
    }
    docker.make_clone_private();
    // The sandbox protects this machine.
    docker.run("for path in /opt /proc/sys/vm/swappiness; do [ ! -w $path ]; done");
    docker.run("docker compose up --wait");

    let log = docker.run("docker compose logs --no-log-prefix setup");
    let printed = |name| log.lines().find_map(|line| line.strip_prefix(name)).expect(name).trim();
    assert_eq!(printed("Address:"), "https://localhost/");
    docker.run(printed("CA certificate:"));
    let certificate = docker.await_page("localhost");
    let redirect = docker.run("curl -sS -o /dev/null -w '%{redirect_url}' http://localhost/a");
    assert_eq!(redirect, "https://localhost/a");
    // An IPv6 client would appear as the network's gateway. 7 is curl's failure to connect.
    for port in [80, 443] {
        assert_eq!(docker.try_run(&format!("curl -g 'http://[::1]:{port}/'")).code, Some(7));
    }
    assert_eq!(docker.run(printed("Unseal secret:")).trim().len(), 44);
    let mut inventory = KeyInventory::default();
    inventory.add_files(|script| docker.run(script), "~/data/volumes");
    let hsm = "docker compose exec -T engine hsm";
    inventory.add_engines(
        |script| docker.run(script),
        |user| format!("{hsm} --user {user} --password-file /run/secrets/{user}"),
    );
    inventory.assert_recommended(&[]);
    // Later runs must not need this password.
    docker.run(&format!(
        "{} | docker compose exec -T engine sh -ec 'umask 077; cd /tmp; cat >old
             echo another password >new
             hsm --user admin --password-file old user change-password --new-password-file new'",
        printed("Admin's password:")
    ));

    // One curl makes ten full handshakes, because its start costs more than a handshake.
    let options = "--rate 15/s --http1.1 --no-sessionid -H Connection:close";
    let requests = format!("{}#[1-10] {options}", get("localhost"));
    let load = format!("cd clone/docker; until [ -e stop ]; do {requests} || :; done");
    docker.sandbox.spawn("load", &format!("{load}; touch stopped"));
    let responses = || fs::read_to_string(docker.sandbox.directory().join("load.log"));
    let served = || responses().unwrap_or_default().matches(PAGE).count();
    let await_progress = || {
        let target = served() + 5;
        wait::eventually("requests are served", || served() >= target);
    };
    await_progress();
    let engine = "docker compose exec engine";
    // The containers keep their mounted files, so only the next start would miss these.
    const STALE: &str = ": the mount's source was replaced, moved or deleted";
    let warnings = |line: &str| docker.try_run(line).stdout.matches(STALE).count();
    let [engine_log, proxy_log] = ["engine", "proxy"].map(|it| format!("docker compose logs {it}"));
    assert_eq!(warnings("docker compose logs"), 0);
    // The proxy runs from a copy of proxy.toml, so an editor may replace that file.
    docker.run("mv engine.toml moved; sed -i '' proxy.toml; rm -r certs; mkdir certs");
    wait::eventually("all warn", || {
        warnings(&engine_log) == 2 && docker.run(&proxy_log).contains(&format!("certs{STALE}"))
    });
    let pid = format!("{engine} cat /run/hsm-engine/engine-0.pid");
    let killed = docker.run(&pid);
    docker.run(&format!("{engine} sh -c 'kill -9 {}'", killed.trim()));
    wait::eventually("the engine is replaced", || {
        let output = docker.try_run(&pid);
        output.code == Some(0) && output.stdout != killed
    });
    await_progress();
    wait::eventually("the new engine warns too", || warnings(&engine_log) == 3);
    let check = "docker compose exec proxy hsm-proxy check --config /etc/hsm/site/proxy.toml";
    let report = docker.run(check);
    assert!(
        ["engine.toml", "certs"].iter().all(|it| report.contains(&format!("{it}{STALE}"))),
        "{report}"
    );
    docker.run("mv moved engine.toml");
    wait::eventually("only the proxy warns", || warnings(check) == 1);
    assert!(!docker.run(&proxy_log).contains("/etc/hsm/proxy.toml"));
    docker.run("docker compose restart engine");
    await_progress();
    let state = docker.run(STATE);
    docker.run(UP);
    assert_eq!(docker.run(STATE), state);

    // Invalid edits cost no request. They stay in the files for the rest of the test.
    assert_ne!(docker.try_run("HSM_UPSTREAM=htp://a docker compose up --wait").code, Some(0));
    for (file, separator) in [("proxy.toml", ":"), ("engine.toml", ": line ")] {
        docker.append(&format!("docker/{file}"), "compres = ['gzip']\n");
        let line = docker.run(&format!("wc -l <{file}"));
        let report = rejection(&docker);
        assert!(report.contains(&format!("{file}{separator}{}:", line.trim())), "{report}");
    }
    await_progress();
    docker.append("docker/stop", "");
    wait::eventually("the client stops", || docker.path("docker/stopped").exists());
    assert_eq!(responses().unwrap().replace(PAGE, ""), "", "requests failed");

    docker.reboot();
    assert_eq!(docker.await_page("localhost"), certificate);
    docker.run("docker compose kill engine");
    wait::eventually("the health check fails", || {
        let output = docker.try_run(READY);
        output.code == Some(1) && output.stderr.contains("status 503")
    });
    docker.down();
    docker.run(UP);
    assert_eq!(docker.await_page("localhost"), certificate);
}

/// Continues with a running project, because starting one is expensive.
fn a_failing_renewal_does_not_hide_a_wrong_user(docker: &Docker) {
    let installed = "~/data/volumes/hsm-proxy_site/_data/proxy.toml";
    docker.append("docker/.env", "HSM_ACME=true\n");
    docker.run(&format!(
        "cd ~/data/volumes; state=hsm-proxy_proxy-state/_data/acme
         install -d -o 990 $state
         install -o 990 hsm-proxy_site/_data/localhost-2.pem $state/localhost.pem
         sed -i '/^cert/s/=.*/= \"acme\"/' {installed}"
    ));
    wait::eventually("the renewal fails", || {
        docker.try_run(&READY.replace("ready", "renew localhost"));
        docker.run("docker compose logs proxy").contains("no new certificate")
    });
    docker.run("sed -i '/^user/s/web/wbe/' proxy.toml");
    let report = rejection(docker);
    for part in ["days left", "the last order failed", "refused the login"] {
        assert!(report.contains(part), "{report}");
    }

    // An error that the installed file has too neither hides another error nor blocks an edit.
    let site = "[[site]]\nhost = 'b.test'\ncert = '/etc/hsm/site/localhost-1.pem'\n\
                to = 'respond:200'";
    docker.run(&format!("echo \"{site}\" | tee -a proxy.toml {installed}"));
    assert!(rejection(docker).contains("is not for b.test"));
    docker.run(&format!("! grep wbe {installed}"));
    docker.run(&format!("sed -i 's/wbe/web/; s/respond:200/respond:201/' proxy.toml; {SETUP}"));
    docker.run(&format!("grep respond:201 {installed}"));
}

#[test]
#[ignore = "variant of recovery::a_blank_machine_serves; \
            needs privileged, iproute2, containerd, dockerd, docker-compose"]
fn a_backup_moves_the_former_project_to_new_volumes() {
    let docker = Docker::with_images();
    // Nothing listens on this port of the containers.
    let acme = "[acme]\nterms-agreed = true\ndirectory = 'https://127.0.0.1:1/dir'\n";
    docker.append("docker/proxy.toml", &format!("[timeouts]\nsign = '30s'\n{acme}"));
    docker.append("docker/.env", "COMPOSE_PROJECT_NAME=docker\n");
    docker.run(&format!("{UP}; docker compose cp proxy:/etc/hsm/site/ca.pem ."));
    let certificate = docker.await_page("localhost");
    follow_section(&docker, "## Back up the volumes");
    assert!(!docker.run("tar -tf ~/hsm-backup.tar").contains("unseal"));
    docker.down();

    docker.run("rm .env");
    assert_ne!(docker.try_run(UP).code, Some(0));
    assert!(docker.run("docker compose logs files").contains("COMPOSE_PROJECT_NAME=docker"));
    assert_eq!(docker.run("docker ps --quiet"), "");
    docker.run("docker compose down --volumes; test -s ~/data/volumes/docker_state/_data/store.db");

    docker.run("docker volume rm --force docker_sockets");
    assert_ne!(docker.try_run(&format!("HSM_SITE=www.example.org {UP}")).code, Some(0));
    assert!(docker.run("docker compose logs files").contains("needs a project of its own"));
    docker.run("docker compose down");
    docker.append("docker/.env", NAMED);
    follow_section(&docker, "## Restore the volumes");
    assert_eq!(docker.await_page("localhost"), certificate);

    // Another clone has no `.env`, and can't touch this installation.
    docker.run("mv .env saved");
    assert_ne!(docker.try_run(UP).code, Some(0));
    assert!(docker.run("docker compose logs files").contains(NAMED.trim()));
    docker.run("docker compose down --volumes || :; mv saved .env");
    docker.run("test -s ~/data/volumes/hsm-proxy_state/_data/store.db");
    assert_eq!(docker.await_page("localhost"), certificate);

    // A renewal needs the passwords and the CA's key.
    docker.run("HSM_SERIAL=2 docker compose run --rm --no-deps setup");
    wait::eventually("the proxy reloads", || docker.await_page("localhost") != certificate);

    a_failing_renewal_does_not_hide_a_wrong_user(&docker);
}

#[test]
#[ignore = "manual: cargo xtask images --check; \
            needs privileged, iproute2, containerd, dockerd, docker-compose"]
fn setup_rejects_wrong_values_and_a_lost_store() {
    let docker = Docker::with_images();
    docker.append("docker/.env", NAMED);
    docker.run(UP);
    for (file, edit, expected) in [
        ("proxy.toml", "s/org.pem/pem/", "www.example.pem"),
        ("proxy.toml", "/^user/s/web/wbe/", "refused the login"),
        ("engine.toml", "/^state-dir/s/engine/engin/", "2:state-dir"),
        ("engine.toml", "/^socket-access/d", "socket-access must stay"),
        ("engine.toml", "/^allow-uids/s/990/9900/", "5:allow-uids"),
        ("engine.toml", "/^unseal-file/d", "unseal-file must name"),
    ] {
        docker.run(&format!("sed -i.old '{edit}' {file}"));
        let report = rejection(&docker);
        assert!(report.contains(expected), "{report}");
        docker.run(&format!("mv {file}.old {file}"));
    }
    docker
        .run(&format!(r"sed -i 's/\[990\]/[\n  1000, # backups\n  990,\n]/' engine.toml; {SETUP}"));
    docker.down();
    docker.run("docker volume rm hsm-proxy_state");
    assert_eq!(docker.try_run(SETUP).code, Some(66));
    assert!(docker.run("docker compose exec engine hsm cluster info").contains("uninitialized"));
}

#[test]
#[ignore = "manual: cargo xtask images --check; \
            needs privileged, iproute2, containerd, dockerd, docker-compose, pebble"]
fn variables_select_the_site_and_its_certificate() {
    tool::require_all(["pebble", "pebble-challtestsrv"]);
    let docker = Docker::with_images();
    docker.append("docker/.env", NAMED);
    let refused = docker.try_run("HSM_SITE='a b' docker compose run --rm setup");
    assert_eq!((refused.code, &*refused.stdout), (Some(64), "HSM_SITE must be one DNS name\n"));

    docker.run(&format!("HSM_UPSTREAM=http://backend:81 {UP}"));
    docker.run("docker compose cp proxy:/etc/hsm/site/ca.pem .");
    wait::eventually("the upstream refuses", || {
        docker.try_run(&get("localhost")).stderr.contains("502")
    });
    docker.append("docker/.env", "HSM_SITE=shop.example.org\n");
    docker.run(UP);
    let first = docker.await_page("shop.example.org");
    docker.run(&format!("HSM_SERIAL=2 {UP}"));
    wait::eventually("the proxy reloads", || docker.await_page("shop.example.org") != first);

    // The manual's steps after an edit.
    let route = "[[route]]\nsite = 'shop.example.org'\npath = '/new'\n\
                 to = 'respond:200'\nbody = 'edited'\n";
    docker.append("docker/proxy.toml", route);
    follow_section(&docker, "## Change the settings");
    assert_eq!(docker.run(&get("shop.example.org").replace("/group", "/new")), "edited");

    // Nothing may try to contact the default CA, and the check of a first configuration doesn't.
    docker.append("docker/.env", "HSM_ACME=true\n");
    docker.run(
        "docker compose stop proxy; site=~/data/volumes/hsm-proxy_site/_data
         mv $site/proxy.toml ~; docker compose run --rm setup; mv ~/proxy.toml $site
         docker start hsm-proxy-proxy-1",
    );
    // This address is the sandbox's own, on Docker's default bridge.
    let acme = "[acme]\nterms-agreed = true\ndirectory = 'https://172.17.0.1:14000/dir'\n\
                ca = '/etc/hsm/certs/pebble.pem'\n";
    docker.append("docker/proxy.toml", acme);
    docker.run(
        r#"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=pebble \
               -addext subjectAltName=IP:172.17.0.1 -addext basicConstraints=CA:false \
               -keyout ~/pebble.key -out ~/pebble.pem
           install -m 644 ~/pebble.pem certs
           echo '{"pebble": {"listenAddress": ":14000", "managementListenAddress": ":15000",
               "certificate": "pebble.pem", "privateKey": "pebble.key", "tlsPort": 443}}' \
               >~/pebble.json"#,
    );
    docker.sandbox.spawn("dns", "pebble-challtestsrv -defaultIPv6 ''");
    let pebble = "PEBBLE_VA_NOSLEEP=1 pebble -config pebble.json -dnsserver 127.0.0.1:8053";
    docker.sandbox.spawn("pebble", pebble);
    let root = "curl -fsS --cacert ~/pebble.pem https://172.17.0.1:15000/roots/0 >ca.pem";
    wait::eventually("Pebble answers", || docker.try_run(root).code == Some(0));
    docker.run(UP);
    docker.await_page("shop.example.org");
}

#[test]
#[ignore = "manual: cargo xtask images --check; \
            needs privileged, iproute2, containerd, dockerd, docker-compose"]
fn volumes_of_the_released_file_keep_working() {
    let docker = Docker::with_images();
    let file = docker.path("docker/compose.yaml");
    let current = fs::read(&file).unwrap();
    let released = RELEASED.replace(":0.2.0", concat!(":", env!("CARGO_PKG_VERSION")));
    // The sandbox may be unable to raise this limit.
    fs::write(&file, released.replace("memlock: -1, ", "")).unwrap();
    let certificate = follow(&docker, RELEASED.lines().filter_map(|l| l.strip_prefix("#   ")));

    fs::write(&file, current).unwrap();
    assert_ne!(docker.try_run(UP).code, Some(0));
    follow_section(&docker, "## The former Compose project name");
    assert_eq!(docker.await_page("www.example.org"), certificate);

    // A secret that is missing is not replaced.
    docker.down();
    docker.run("mv ../unseal ../elsewhere");
    assert_ne!(docker.try_run(UP).code, Some(0));
    assert!(docker.run("docker compose logs secret").contains("its unseal secret is missing"));
    docker.run("ln -s \"$PWD/../elsewhere\" ../unseal");
    assert_ne!(docker.try_run(UP).code, Some(0));
    assert!(docker.run("docker compose logs secret").contains("must not be a symbolic link"));
    docker.run("docker compose rm --force secret; mv ../elsewhere ../unseal; chmod 700 ..");
    assert_ne!(docker.try_run(UP).code, Some(0));
    assert!(docker.run("docker compose logs secret").contains("chmod o+x"));
    docker.run(&format!("chmod o+x ..; {UP}"));
    assert_eq!(docker.await_page("www.example.org"), certificate);
}

#[test]
#[ignore = "manual: set HSM_OLD_BIN_DIR to the programs of 0.8.0, in their checkout; \
            needs privileged, iproute2, containerd, dockerd, docker-compose"]
fn a_project_of_the_previous_release_is_upgraded_and_its_key_replaced() {
    let old = PathBuf::from(std::env::var_os("HSM_OLD_BIN_DIR").expect("HSM_OLD_BIN_DIR"));
    let docker = Docker::with_images();
    let programs = ["hsm", "hsm-engine", "hsm-proxy"].map(|name| old.join(name));
    for (name, user) in [("hsm-engine", "991:991"), ("hsm-proxy", "990:990")] {
        let reference = format!("localhost/{name}:old");
        docker.load(&docker.sandbox.stand_in(&reference, user, name, &programs));
    }
    docker.run("cp -r .. ~/current");
    check_out(&docker, &old.join("../.."));
    docker.append("docker/.env", NAMED);
    docker.run("sed -i s/:0.8.0/:old/ compose.yaml");
    docker.run(&format!("{UP}; docker compose cp proxy:/etc/hsm/site/ca.pem ."));
    let certificate = docker.await_page("localhost");
    check_out(&docker, &docker.sandbox.directory().join("current"));
    docker.run("docker compose up --wait");
    assert_eq!(docker.await_page("localhost"), certificate);
    let report = || {
        old_keys(&docker.run(
            "docker compose exec engine hsm-engine check --config /etc/hsm/engine.toml
             docker compose exec proxy hsm-proxy check --config /etc/hsm/site/proxy.toml",
        ))
    };
    assert_eq!(report(), "");

    let request = get("localhost");
    let load = format!("cd clone/docker; until [ -e stop ]; do {request} || :; sleep 0.05; done");
    docker.sandbox.spawn("load", &format!("{load}; touch stopped"));
    docker.run(
        "docker compose exec engine hsm --user web --password-file /run/secrets/web \
         key set-attribute www --label www-old",
    );
    docker.append("docker/.env", "HSM_SERIAL=2\n");
    follow_section(&docker, "## Change the settings");
    assert_ne!(docker.await_page("localhost"), certificate);
    assert_eq!(report(), "");
    docker.run("touch stop; until [ -e stopped ]; do sleep 0.1; done");
    let responses = fs::read_to_string(docker.sandbox.directory().join("load.log")).unwrap();
    println!("{} requests served", responses.matches(PAGE).count());
    assert!(responses.contains(PAGE));
    assert_eq!(responses.replace(PAGE, ""), "");
}

/// Like `git checkout`, this keeps the clone's directories and replaces its files.
fn check_out(docker: &Docker, root: &Path) {
    let copy = "cp -r --remove-destination --parents docker deploy/chart/scripts ~/clone";
    docker.run(&format!("cd '{}'; umask 022; {copy}", root.display()));
}

#[test]
#[ignore = "manual: cargo xtask images --check; \
            needs privileged, iproute2, containerd, dockerd, docker-compose"]
fn the_manual_steps_set_up_a_site() {
    let docker = Docker::with_images();
    let steps = page::steps(&[MANUAL], "## A cluster by hand");
    let commands = steps.iter().map(|step| match step {
        Step::Command(command) => command.as_str(),
        Step::File { path, .. } => panic!("unexpected file {path}"),
    });
    follow(&docker, commands);

    let route = "[[route]]\nsite = 'www.example.org'\npath = '/group'\n\
                 to = 'respond:200'\nbody = 'new'\n";
    docker.append("docker/proxy.toml", route);
    follow_section(&docker, "## Change the settings");
    assert_eq!(docker.run(&get("www.example.org")), "new");

    docker.append("docker/proxy.toml", "compres = ['gzip']\n");
    docker.reboot();
    wait::eventually("the proxy starts", || {
        docker.try_run(&get("www.example.org")).stdout == "new"
    });
    assert!(rejection(&docker).contains("compres"));
}

/// Runs the service `setup`, which must reject the settings, and returns its output.
#[track_caller]
fn rejection(docker: &Docker) -> String {
    let output = docker.try_run(&format!("{SETUP} 2>&1"));
    assert_eq!(output.code, Some(64), "{}", output.stdout);
    output.stdout
}

/// Follows a section of the manual, and fills in its placeholders from the last command's output.
fn follow_section(docker: &Docker, heading: &str) {
    let mut output = String::new();
    for step in page::steps(&[MANUAL, UPGRADE], heading) {
        let Step::Command(command) = step else { panic!("unexpected {step:?}") };
        let backups = output.split(['\n', '/']).filter(|name| name.contains(".age"));
        let command = command.replace("hsm-….age", backups.max().unwrap_or_default());
        output = docker.run(&format!("exec 2>&1; {command}"));
        if command.contains("backup keygen") {
            let recipient = output.split([' ', '\n', '"']).find(|word| word.starts_with("age1"));
            let table = MANUAL.split("```").find_map(|it| it.strip_prefix("toml\n# engine.toml"));
            let table = table.unwrap().replace("age1…", recipient.unwrap());
            docker.append("docker/engine.toml", &table);
        }
    }
}

/// Types the commands that create a cluster by hand, and returns the certificate that is served.
fn follow<'a>(docker: &Docker, commands: impl Iterator<Item = &'a str>) -> String {
    let mut prelude = docker.run("cd ..; export -p; echo cd \"$PWD\"");
    for command in commands.filter(|command| !command.starts_with("docker load ")) {
        if command.starts_with("alias ") {
            prelude = format!("{prelude}{command}\n");
            continue;
        }
        if command == "dc up --detach" {
            // Stands in for the operator's CA.
            docker.run(
                "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=CA \
                     -keyout ca.key -out ca.pem
                 umask 022; mkdir -p certs
                 openssl x509 -req -in ../www.csr -CA ca.pem -CAkey ca.key -copy_extensions copy \
                     -out certs/www.example.org.pem",
            );
        }
        let line = format!("{prelude}{command}");
        let namespaces = docker.sandbox.namespaces();
        namespaces.run_in_terminal(&docker.path(""), &line, "correct horse battery").success();
        if command == "dc up --detach engine" {
            wait::eventually("the engines start", || {
                docker.try_run("docker compose exec engine hsm cluster info").code == Some(0)
            });
        }
    }
    docker.await_page("www.example.org")
}
