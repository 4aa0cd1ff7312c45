//! Seeded edits, reloads and restarts, while the CA works, refuses or is down. `HSM_TEST_SEED`
//! selects another sequence.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::PathBuf;
use std::process::Command;
use std::time::UNIX_EPOCH;
use std::{env, fs};

use hsm_e2e::front::replace;
use hsm_e2e::{
    Authority, AuthorityOptions, AuthorityTools, Stack, run, self_signed_for, tool, wait,
};

use super::{ProxyProcess, TIMEOUT};
use crate::testbed::Random;

const NAMES: [&str; 5] = ["a.example", "b.example", "c.example", "d.example", "e.example"];

/// Of these steps, the last quarter has no CA.
const STEPS: usize = 24;

#[derive(Clone, Debug, PartialEq)]
struct Site {
    hosts: Vec<&'static str>,
    source: Source,
    is_stream: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Source {
    Acme,
    /// A certificate for all of [`NAMES`] but the first.
    File,
    MissingFile,
}

struct Fixture {
    proxy: ProxyProcess,
    stack: Stack,
    authority: Authority,
    /// The CA's root and the certificate of [`Source::File`].
    roots: PathBuf,
}

#[test]
#[ignore = "needs pebble"]
fn no_edit_takes_a_name_down_or_causes_a_needless_order() {
    let mut random = Random(env::var("HSM_TEST_SEED").map_or(1, |seed| seed.parse().unwrap()));
    let home = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(ProxyProcess::new(home.path()));
    let mut sites = vec![acme(&NAMES[..2]), acme(&NAMES[2..3])];
    let mut working = BTreeSet::new();
    let mut history = String::new();
    let mut reused = 0;
    for step in 0..STEPS {
        let before = sites.clone();
        if step > 0 {
            edit(&mut sites, &mut random);
        }
        let is_refusing = step > 0 && random.below(2) == 0;
        if step == STEPS * 3 / 4 {
            fixture.authority.stop();
        }
        for name in NAMES {
            fixture.authority.set_address(&format!("{name}."), is_refusing.then_some("127.0.0.2"));
        }
        let stored = fixture.ordered_certificates();
        let logged = fixture.log().len();
        let restarts = step > 0 && random.below(3) == 0;
        writeln!(history, "{sites:?}, refusing: {is_refusing}, restarts: {restarts}").unwrap();
        fixture.load(&sites, step);

        let hosts: BTreeSet<_> = sites.iter().flat_map(|site| site.hosts.clone()).collect();
        working.retain(|name| hosts.contains(name));
        let is_stored = |name: &&str| stored.iter().any(|names| names.contains(*name));
        working.extend(hosts.iter().copied().filter(is_stored));
        let assert_served = |fixture: &Fixture, working: &BTreeSet<&str>| {
            for name in working {
                assert!(fixture.serves(name), "{name} fails after:\n{history}");
            }
        };
        assert_served(&fixture, &working);
        let orders = sites.iter().filter(|site| site.source == Source::Acme);
        orders.clone().for_each(|site| fixture.await_idle(site));
        for site in orders {
            if stored.iter().any(|names| site.hosts.iter().all(|host| names.contains(*host))) {
                let log = fixture.log().split_off(logged);
                let subject = format!("new certificate site=\"{}\"", site.hosts[0]);
                assert!(!log.contains(&subject), "{site:?} is ordered after:\n{history}");
                reused += usize::from(!before.contains(site));
            }
        }
        if restarts {
            // Only an ACME site stores a certificate that came from a configured file.
            for site in sites.iter().filter(|site| site.source == Source::MissingFile) {
                working.retain(|name| !site.hosts.contains(name) || is_stored(name));
            }
            fixture.restart();
        }
        assert_served(&fixture, &working);
        let files = sites.iter().filter(|site| site.source == Source::File);
        working.extend(files.flat_map(|site| &site.hosts).filter(|host| **host != NAMES[0]));
    }
    assert!(reused >= 3, "only {reused} edits could reuse a certificate:\n{history}");
}

#[test]
#[ignore = "needs pebble"]
fn a_name_keeps_its_certificate_when_it_moves_between_the_cluster_directories_and_files() {
    let home = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(ProxyProcess::new(home.path()));
    let site = Site { hosts: NAMES[..1].to_vec(), source: Source::Acme, is_stream: false };
    fixture.load(std::slice::from_ref(&site), 0);
    fixture.await_idle(&site);
    let list = fixture.proxy.command(&["certificates"]).success();
    assert!(list.contains("a.example  Pebble") && list.contains("  about 2"), "{list}");
    fixture.authority.stop();

    // The certificate would not survive a restart, and no replacement can be stored.
    let [state, away] = ["acme", "away"].map(|name| home.path().join(name));
    fs::rename(&state, &away).unwrap();
    fs::write(&state, "").unwrap();
    assert_eq!(fixture.proxy.command(&["reload"]).code, Some(1));
    fs::remove_file(&state).unwrap();
    fs::rename(&away, &state).unwrap();

    let directory = home.path().join("certificates");
    fs::create_dir(&directory).unwrap();
    fs::copy(home.path().join("file.pem"), directory.join("b.example.pem")).unwrap();
    let file = home.path().join("proxy.toml");
    let first = fs::read_to_string(&file).unwrap().replace("\"acme\"", "'cluster'");
    for cert in [&format!("{}/", directory.display()), "acme"] {
        let second = format!("[[site]]\nhost = 'b.example'\ncert = '{cert}'\nto = 'respond:200'\n");
        replace(&file, format!("{first}{second}"));
        fixture.proxy.command(&["reload"]).success();
        assert!(fixture.serves("a.example") && fixture.serves("b.example"), "{cert}");
        let list = fixture.proxy.command(&["certificates"]).success();
        assert!(list.contains("\nb.example  "), "{list}");
    }

    fixture.load(&[Site { hosts: vec![NAMES[1], NAMES[0]], source: Source::File, ..site }], 1);
    assert!(fixture.serves("a.example") && fixture.serves("b.example"));
}

#[test]
#[ignore = "needs pebble"]
fn no_edit_brings_back_a_superseded_certificate_or_loses_a_name_to_a_wildcard() {
    let home = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(ProxyProcess::new(home.path()));
    for (step, hosts) in [&["a.example"][..], &["b.example", "a.example"]].into_iter().enumerate() {
        fixture.load(&[acme(hosts)], step);
        fixture.await_idle(&acme(hosts));
    }
    let [a, b] = ["a", "b"].map(|name| home.path().join(format!("acme/{name}.example.pem")));
    wait::eventually("the old file is replaced", || fs::read(&a).ok() == fs::read(&b).ok());

    fixture.load(&[acme(&["a.z.example"])], 2);
    wait::eventually("the name is served", || fixture.serves("a.z.example"));
    fixture.authority.stop();
    let file = home.path().join("proxy.toml");
    let text = fs::read_to_string(&file).unwrap().replace("a.z.example", "*.z.example");
    replace(&file, text + "acme.dns-program = '/bin/false'\n");
    fixture.restart();
    assert!(fixture.serves("a.z.example"));
}

#[test]
#[ignore = "needs pebble"]
fn no_edit_brings_back_a_certificate_of_the_staging_ca() {
    let home = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(ProxyProcess::new(home.path()));
    let [a, b, c, d, e] = NAMES;
    let file = Site { source: Source::File, ..acme(&[e]) };
    fixture.serve(&[acme(&[a, b]), acme(&[c, d]), acme(&[e])]);
    fixture.switch_authority();
    fixture.serve(&[acme(&[a]), acme(&[b, c]), file]);
    fixture.authority.stop();

    // A staging certificate covers more of the first site, and is in the files of the other two.
    let sites = [acme(&[a, b]), acme(&[c]), acme(&[e])];
    for step in 0..2 {
        fixture.load(&sites, step);
        assert_eq!([a, b, c, e].map(|name| fixture.serves(name)), [true; 4], "reload {step}");
    }
    fixture.await_idle(&sites[2]);
    fixture.restart();
    assert_eq!([a, b, c, e].map(|name| fixture.serves(name)), [true; 4]);
}

#[test]
#[ignore = "needs pebble"]
fn a_change_of_the_ca_does_not_bring_back_the_file_that_acme_has_replaced() {
    let home = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(ProxyProcess::new(home.path()));
    let sites = [acme(&NAMES[1..2])];
    fixture.serve(&[Site { source: Source::File, ..sites[0].clone() }]);
    fixture.serve(&sites);
    let first_root = fs::read(fixture.authority.root()).unwrap();
    fixture.switch_authority();
    fixture.authority.stop();
    fs::write(&fixture.roots, first_root).unwrap();
    fixture.load(&sites, 0);
    assert!(fixture.serves(NAMES[1]));
}

#[test]
#[ignore = "needs pebble"]
fn a_certificate_keeps_its_origin_in_the_files_of_earlier_sites() {
    let home = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(ProxyProcess::new(home.path()));
    let [a, b, ..] = NAMES;
    fixture.serve(&[acme(&[a])]);
    fixture.serve(&[acme(&[b, a])]);
    fixture.switch_authority();
    fixture.serve(&[acme(&[a, b])]);
    fixture.serve(&[acme(&[b, a])]);
    fixture.proxy.program = None;
    fixture.serve(&[acme(&[b, a])]);
    wait::eventually("three orders are logged", || {
        fixture.log().matches("new certificate site=").count() == 3
    });
}

fn acme(hosts: &[&'static str]) -> Site {
    Site { hosts: hosts.to_vec(), source: Source::Acme, is_stream: false }
}

/// Reorders, splits, merges or extends a site, removes a host, changes the source, or turns a
/// site into a stream or back.
fn edit(sites: &mut Vec<Site>, random: &mut Random) {
    let before = sites.clone();
    while *sites == before {
        let index = random.below(sites.len());
        let count = sites[index].hosts.len();
        let name = NAMES[random.below(NAMES.len())];
        match random.below(8) {
            0 => sites[index].hosts.rotate_left(1),
            1 if count > 1 => {
                let hosts = sites[index].hosts.split_off(1 + random.below(count - 1));
                sites.push(Site { hosts, ..sites[index].clone() });
            }
            2 if sites.len() > 1 => {
                let hosts = sites.remove(index).hosts;
                let other = random.below(sites.len());
                sites[other].hosts.extend(hosts);
            }
            3 | 4 if sites.iter().all(|site| !site.hosts.contains(&name)) => {
                sites[index].hosts.insert(random.below(count + 1), name);
            }
            5 if count > 1 => drop(sites[index].hosts.remove(random.below(count))),
            6 if sites[index].source != Source::Acme => sites[index].source = Source::Acme,
            6 => sites[index].source = [Source::File, Source::MissingFile][random.below(2)],
            7 => sites[index].is_stream ^= true,
            _ => {}
        }
    }
}

impl Fixture {
    fn new(proxy: ProxyProcess) -> Self {
        let stack = Stack::start();
        let home = &proxy.directory;
        let options = AuthorityOptions { bad_nonces: 0, ..proxy.options() };
        let mut authority = Authority::prepare(AuthorityTools::find(), home, options);
        authority.start();
        let names = format!("DNS:{}", NAMES[1..].join(",DNS:"));
        let (key, file) = self_signed_for(&names, &tool::require("openssl"), home, "file");
        let import = "key import --label file --usage tls-server --file".split(' ');
        run(stack.hsm_as("web").args(import).arg(key)).success();
        let roots = home.join("roots.pem");
        fs::write(&roots, [authority.root(), file].map(|it| fs::read(it).unwrap()).concat())
            .unwrap();
        Self { proxy, stack, authority, roots }
    }

    /// Also waits for the login, which on a busy machine takes longer than a handshake may.
    fn restart(&mut self) {
        self.proxy.program = None;
        self.proxy.start();
        wait::eventually("an engine is connected", || {
            let is_up = |it: &str| it.starts_with("hsm_proxy_engine_up{") && it.ends_with(" 1");
            self.proxy.metrics().lines().any(is_up)
        });
    }

    /// Replaces the CA. Clients no longer trust the previous one.
    fn switch_authority(&mut self) {
        self.proxy.program = None;
        let home = &self.proxy.directory;
        let options = AuthorityOptions { bad_nonces: 0, ..self.proxy.options() };
        self.authority = Authority::prepare(AuthorityTools::find(), home, options);
        self.authority.start();
        let roots = [self.authority.root(), home.join("file.pem")];
        fs::write(&self.roots, roots.map(|it| fs::read(it).unwrap()).concat()).unwrap();
    }

    /// Loads these sites, and waits for their orders.
    fn serve(&mut self, sites: &[Site]) {
        self.load(sites, 0);
        sites.iter().filter(|it| it.source == Source::Acme).for_each(|it| self.await_idle(it));
    }

    /// Starts or reloads the proxy, and waits until it has these sites.
    fn load(&mut self, sites: &[Site], step: usize) {
        let Self { proxy, stack, authority, .. } = self;
        let state = stack.state_dir().display();
        let mut text = format!(
            "[proxy]\nlisten = ['{}']\nplain-listen = ['{}']\nadmin-listen = '{}'\n\
             [hsm]\nengines = ['{state}/run']\npassword-file = '{state}/secrets/web-password'\n{}\
             [[site]]\nhost = 'step'\nplain = 'serve'\nto = 'respond:200'\nbody = '<{step}>'\n",
            proxy.tls,
            proxy.plain,
            proxy.admin,
            authority.settings().replace("retry = \"1s\"", "retry = '1h'"),
        );
        for Site { hosts, source, is_stream } in sites {
            let cert = match source {
                Source::Acme => "acme".into(),
                Source::File => proxy.directory.join("file.pem"),
                Source::MissingFile => proxy.directory.join("missing.pem"),
            };
            let table = if *is_stream {
                format!("[[stream]]\nlisten = ['{}']\nto = 'tcp://{}'", proxy.tls, proxy.plain)
            } else {
                "[[site]]\nto = 'respond:200'".to_owned()
            };
            writeln!(text, "{table}\nhost = {hosts:?}\ncert = {cert:?}").unwrap();
        }
        replace(&proxy.directory.join("proxy.toml"), &text);
        if proxy.program.is_none() {
            return self.restart();
        }
        let reload = proxy.command(&["reload"]);
        let lacks_file = sites.iter().any(|site| match site.source {
            Source::Acme => false,
            Source::File => site.hosts.contains(&NAMES[0]),
            Source::MissingFile => true,
        });
        assert_eq!(reload.code, Some(lacks_file.into()), "{reload:?}\n{text}");
        let mut curl = Command::new(&proxy.curl);
        curl.args(["--silent", "--noproxy", "*", "--header", "Host: step"]);
        assert!(run(curl.arg(proxy.plain.to_string())).success().contains(&format!("<{step}>")));
    }

    /// Waits until a site has a certificate for its hosts, or its order for them has failed.
    fn await_idle(&self, site: &Site) {
        let file = self.proxy.directory.join(format!("acme/{}", site.hosts[0]));
        let metric =
            format!("hsm_proxy_acme_next_attempt_timestamp_seconds{{site=\"{}\"}} ", site.hosts[0]);
        wait::until("the site's order has ended", TIMEOUT, || {
            let names = names_of(&file.with_added_extension("pem"));
            let state = fs::read_to_string(file.with_added_extension("json")).unwrap_or_default();
            let has_failed = state.contains("\"failure\"")
                && state.contains(&format!("-01 {}\"", site.hosts.join(" ")));
            let metrics = self.proxy.metrics();
            let next: f64 =
                metrics.lines().find_map(|it| it.strip_prefix(&metric))?.parse().ok()?;
            let is_idle = next > UNIX_EPOCH.elapsed().unwrap().as_secs_f64() + 10.0;
            let is_covered = site.hosts.iter().all(|host| names.contains(*host));
            let is_served = || site.hosts.iter().all(|host| self.serves(host));
            (is_idle && (has_failed || (is_covered && is_served()))).then_some(())
        });
    }

    /// Returns the names of each certificate of the CA in the state directory.
    fn ordered_certificates(&self) -> Vec<BTreeSet<String>> {
        let files = fs::read_dir(self.proxy.directory.join("acme")).into_iter().flatten();
        let provided = fs::read(self.proxy.directory.join("file.pem")).ok();
        let files = files.map(|entry| entry.unwrap().path()).filter(|path| {
            path.extension().is_some_and(|it| it == "pem") && fs::read(path).ok() != provided
        });
        files.map(|path| names_of(&path)).collect()
    }

    fn serves(&self, name: &str) -> bool {
        run(self.proxy.curl(name, &self.roots).arg("--no-alpn")).code == Some(0)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.proxy.log_file()).unwrap_or_default()
    }
}

/// Returns those of [`NAMES`] that a file's certificate has.
fn names_of(path: &std::path::Path) -> BTreeSet<String> {
    let mut openssl = Command::new(tool::require("openssl"));
    let text = run(openssl.args(["x509", "-noout", "-ext", "subjectAltName", "-in"]).arg(path));
    NAMES.into_iter().filter(|name| text.stdout.contains(name)).map(str::to_owned).collect()
}
