//! Proxies of one user, each with its own `state-dir`, share the certificates of `cert = "acme"`.

use std::fs;
use std::process::Command;
use std::time::Duration;

use hsm_e2e::{CommandOutput, StandaloneProxy, binary, run, tool, wait};
use keycore_client::blocking::Client;
use keycore_wire::{ListObjects, ObjectContent, ObjectFilter, ObjectInfo, ReplaceObject};
use serde_json::Value;
use tempfile::TempDir;

use super::acme_server::AcmeServer;
use super::client::Proven;
use super::issuer::{CA_ID, Format};
use super::{DAY, Fixture, HOST, TIMEOUT, acme_site, await_merkle, connect};

struct Fleet {
    fixture: Fixture,
    ca: AcmeServer,
    /// The tables after the keys of `[acme]`.
    tables: String,
}

struct Member {
    proxy: Option<StandaloneProxy>,
    directory: TempDir,
}

impl Fleet {
    fn new(lifetime: Duration, tables: String) -> Self {
        let fixture = Fixture::start();
        let ca = AcmeServer::start(&fixture.engines.path(""), Format::Draft07, lifetime);
        Self { fixture, ca, tables }
    }

    fn classical() -> Self {
        Self::new(DAY, acme_site(HOST) + "acme.post-quantum-profile = ''\n")
    }

    fn add(&self) -> Member {
        let mut member = Member { proxy: None, directory: tempfile::tempdir().unwrap() };
        self.start(&mut member);
        member
    }

    fn start(&self, member: &mut Member) {
        let engines = &self.fixture.engines;
        let directory = member.directory.path();
        fs::copy(engines.path("acme-tls.pem"), directory.join("acme-tls.pem")).unwrap();
        let mut proxy = StandaloneProxy::new(directory);
        let tables = self.ca.settings(directory) + &self.tables;
        proxy.start(&[0, 1].map(|it| engines.socket(it)), &engines.path("web"), &tables);
        member.proxy = Some(proxy);
    }

    /// Kills the proxy whose order the CA withholds, and returns it.
    fn kill_ordering<'a>(&self, members: &'a mut [Member]) -> &'a mut Member {
        let is_ordering = |member: &Member| {
            ["", "post-quantum/"].iter().any(|kind| {
                member.file(&format!("{kind}{HOST}.json")).contains("\"is-finalized\":true")
            })
        };
        let index = wait::until("a proxy orders", TIMEOUT, || members.iter().position(is_ordering));
        wait::eventually("the CA has issued it", || self.ca.is_withholding_one());
        members[index].proxy = None;
        self.ca.withhold(false);
        &mut members[index]
    }

    fn client(&self) -> Client {
        self.fixture.engines.client(&self.fixture.engines.endpoints())
    }
}

impl Member {
    fn proxy(&self) -> &StandaloneProxy {
        self.proxy.as_ref().unwrap()
    }

    /// Returns a file of `state-dir`; empty if it is missing.
    fn file(&self, name: &str) -> String {
        fs::read_to_string(self.directory.path().join("acme").join(name)).unwrap_or_default()
    }

    fn command(&self, arguments: &str) -> CommandOutput {
        let mut command = Command::new(binary("hsm-proxy"));
        command.current_dir(&self.directory).args(arguments.split(' '));
        run(command.args(["--config", "proxy.toml"]))
    }

    #[track_caller]
    fn await_classical(&self, old: Option<&Proven>) -> Proven {
        wait::until("a new classical certificate is served", TIMEOUT, || {
            // Each handshake costs CPU time.
            std::thread::sleep(Duration::from_millis(100));
            connect(self.proxy().tls, HOST, &[]).ok().filter(|it| Some(it) != old)
        })
    }
}

fn shared_object(client: &mut Client) -> ObjectInfo {
    let which = ObjectFilter::WithId(b"acme-certificate".to_vec().try_into().unwrap());
    wait::until("the certificate is shared", TIMEOUT, || {
        let page = client.call(&ListObjects { which: which.clone(), after: None, limit: 1 });
        page.unwrap().objects.pop().filter(|it| !it.content.value.is_empty())
    })
}

/// Changes the chain or the progress in the shared object, as another proxy could.
fn edit_shared(client: &mut Client, edit: impl Fn(&mut ObjectContent, &mut Value)) {
    wait::eventually("the object is replaced", || {
        let ObjectInfo { id: object, version: expected, mut content, .. } = shared_object(client);
        let mut state: Value = serde_json::from_slice(&content.attributes[0].value).unwrap();
        edit(&mut content, &mut state["progress"]);
        content.attributes[0].value = state.to_string().into_bytes();
        client.call(&ReplaceObject { object, expected, content }).is_ok()
    });
}

#[test]
#[ignore = "slow"]
fn eight_proxies_obtain_and_renew_both_kinds_while_the_ordering_one_is_killed() {
    let fleet = Fleet::new(Duration::from_mins(2), acme_site(HOST));
    fleet.ca.limit_certificates(5);
    fleet.ca.withhold(true);
    let mut members: Vec<_> = (0..8).map(|_| fleet.add()).collect();
    let mut old = None::<[Proven; 2]>;
    for round in 1..=2 {
        let killed = fleet.kill_ordering(&mut members).directory.path().to_owned();
        let await_both = |member: &Member| {
            let classical = member.await_classical(old.as_ref().map(|it| &it[0]));
            [classical, await_merkle(member.proxy().tls, HOST, old.as_ref().map(|it| &it[1]))]
        };
        let new = await_both(members.iter().find(|it| it.proxy.is_some()).unwrap());
        fleet.start(members.iter_mut().find(|it| it.directory.path() == killed).unwrap());
        assert!(members.iter().all(|member| await_both(member) == new));
        assert_eq!(fleet.ca.orders(HOST), [round, round]);
        old = Some(new);
        fleet.ca.withhold(true);
    }
}

#[test]
fn a_renewal_and_a_revocation_reach_the_other_proxy() {
    let fleet = Fleet::new(DAY, acme_site(HOST));
    let [first, second] = [fleet.add(), fleet.add()];
    let old = first.await_classical(None);
    assert_eq!(second.await_classical(None), old);
    let merkle = await_merkle(second.proxy().tls, HOST, None);
    assert_eq!(await_merkle(first.proxy().tls, HOST, None), merkle);

    first.command(&format!("renew {HOST}")).success();
    let renewed = second.await_classical(Some(&old));
    let merkle = await_merkle(second.proxy().tls, HOST, Some(&merkle));
    wait::eventually("both have it", || await_merkle(first.proxy().tls, HOST, None) == merkle);
    assert_eq!(fleet.ca.orders(HOST), [2, 2]);

    // The manual promises an order for a deleted file.
    fs::remove_file(second.directory.path().join(format!("acme/{HOST}.pem"))).unwrap();
    first.await_classical(Some(&renewed));
    assert_eq!(fleet.ca.orders(HOST), [3, 2]);

    // No new certificate can hide that the second proxy has not learned of the revocations.
    fleet.ca.limit_certificates(0);
    first.command(&format!("acme revoke acme/post-quantum/{HOST}.pem")).success();
    wait::eventually("the second proxy has withdrawn it", || {
        !connect(second.proxy().tls, HOST, &[CA_ID]).unwrap().is_ml_dsa
    });
    first.command(&format!("acme revoke acme/{HOST}.pem")).success();
    wait::eventually("the second proxy reports it", || {
        second.proxy().page("/readyz").contains("revoked")
    });
}

#[test]
fn a_certificate_from_before_sharing_is_published_and_causes_no_order() {
    let fleet = Fleet::classical();
    let mut first = fleet.add();
    let served = first.await_classical(None);
    let object = shared_object(&mut fleet.client()).id;
    first.proxy = None;
    fleet.fixture.hsm("web", &format!("object delete {object} --yes")).success();

    fleet.start(&mut first);
    shared_object(&mut fleet.client());
    assert_eq!(fleet.add().await_classical(None), served);
    assert_eq!(fleet.ca.orders(HOST), [1, 0]);
}

#[test]
fn undoing_an_edit_does_not_bring_back_an_earlier_certificate() {
    let fleet = Fleet::classical();
    let mut member = fleet.add();
    let first = member.await_classical(None);
    let one = format!("host = '{HOST}'");
    let two = format!("host = ['{HOST}', 'b.example.org']");
    // Certificates have their dates in seconds.
    std::thread::sleep(Duration::from_secs(1));
    member.proxy().reload(&one, &two).success();
    member.await_classical(Some(&first));
    let second = member.file(&format!("{HOST}.pem"));
    member.proxy().reload(&two, &one).success();

    // The proxy schedules the renewal after it has read the shared object.
    member.proxy = None;
    fleet.start(&mut member);
    wait::eventually("the renewal is scheduled", || {
        member.proxy().page("/metrics").contains("acme_next_attempt_timestamp_seconds{")
    });
    assert_eq!(member.file(&format!("{HOST}.pem")), second);
}

#[test]
fn a_planted_certificate_for_an_imported_key_is_reported_and_not_used() {
    let fleet = Fleet::classical();
    let first = fleet.add();
    let served = first.await_classical(None);
    let engines = &fleet.fixture.engines;
    let request = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-384 -noenc -keyout planted.key \
         -outform DER -out planted.der -subj /CN=planted -addext subjectAltName=DNS:{HOST}"
    );
    let arguments: Vec<_> = request.split_whitespace().collect();
    run(&mut engines.command(&tool::require("openssl"), &arguments)).success();
    engines
        .as_user("web", "key import --usage tls-server --label own --file planted.key")
        .success();
    edit_shared(&mut fleet.client(), |content, progress| {
        content.value = fs::read(engines.path("planted.der")).unwrap();
        progress["issued"] = (progress["issued"].as_u64().unwrap() + 1).into();
    });

    let is_reported = || first.proxy().page("/readyz").contains("imported or extractable");
    wait::eventually("the proxy reports it", is_reported);
    assert_eq!(first.await_classical(None), served);
    let ordered = fleet.add().await_classical(None);
    assert_eq!(first.await_classical(Some(&served)), ordered);
    assert_eq!(fleet.ca.orders(HOST), [2, 0]);
    wait::eventually("the finding ends", || !is_reported());
}

#[test]
#[ignore = "slow"]
fn a_claim_that_never_ends_delays_a_renewal_only_for_a_time() {
    let fleet = Fleet::classical();
    let member = fleet.add();
    let old = member.await_classical(None);
    let mut client = fleet.client();
    let mut claim = || edit_shared(&mut client, |_, progress| progress["claim"] = "stuck".into());
    claim();
    fleet.fixture.hsm("web", &format!("key delete hsm-proxy-acme-{HOST}-p384 --yes")).success();
    wait::until("the site is renewed", TIMEOUT, || {
        claim();
        std::thread::sleep(Duration::from_secs(1));
        connect(member.proxy().tls, HOST, &[]).ok().filter(|it| *it != old)
    });
}

#[test]
fn a_new_proxy_continues_the_backoff_of_a_refused_order() {
    let mut fleet = Fleet::classical();
    fleet.ca.limit_certificates(0);
    let engines = &fleet.fixture.engines;
    // Only proxies with the same settings, including this path, would fail in the same way.
    let settings = fleet.ca.settings(&engines.path("")).replace("'1s'", "'1h'");
    let own = format!("state-dir = '{}/acme'", engines.path("").display());
    fleet.tables = settings + &fleet.tables;
    for _ in 0..2 {
        let directory = tempfile::tempdir().unwrap();
        let tables = fleet.tables.replace(&own, &format!("state-dir = {:?}", directory.path()));
        let mut proxy = StandaloneProxy::new(directory.path());
        proxy.start(&[0, 1].map(|it| engines.socket(it)), &engines.path("web"), &tables);
        wait::eventually("it reports the refusal", || {
            proxy.page("/readyz").contains("rateLimited")
        });
        assert!(proxy.check().stdout.contains("rateLimited"));
        assert_eq!(fleet.ca.orders(HOST), [1, 0]);
    }
}
