//! DNS-01 through a program, with unusual providers and resolvers.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use simple_dns::TYPE;

use super::fixture::Fixture;
use crate::acme::dns::Published;
use crate::acme::dns::mock::{self, MockRecord};
use crate::acme::dns_warnings;
use crate::config::{ChallengeKind, Config, NameServer};

/// Creates a program that logs its verb and name to `hook.log`, and then runs `script`.
pub(super) fn hook(directory: &Path, script: &str) -> PathBuf {
    let path = directory.join("hook");
    let text = format!("#!/bin/sh\necho \"$1 $2\" >>\"$0.log\"\n{script}\n");
    // A file that this process has open for writing can't be run, and other tests' children may
    // inherit the descriptor.
    let mut writer = Command::new("sh");
    writer.args(["-c", "printf %s \"$1\" >\"$0\" && chmod +x \"$0\""]).arg(&path).arg(text);
    assert!(writer.status().unwrap().success());
    path
}

pub(super) fn hook_log(directory: &Path) -> Vec<String> {
    let log = std::fs::read_to_string(directory.join("hook.log")).unwrap();
    log.lines().map(|line| line.replace("_acme-challenge.", "")).collect()
}

async fn fixture(program: PathBuf, resolver: NameServer) -> Fixture {
    let mut fixture = Fixture::new(|_, _| None).await;
    let settings = &mut fixture.client.settings;
    settings.challenge = Some(ChallengeKind::Dns01);
    settings.dns_program = Some(program);
    settings.dns_resolvers = vec![resolver.clone()];
    settings.dns_name_servers = vec![resolver];
    settings.dns_timeout = Duration::ZERO;
    fixture.progress = fixture.client.progress(&fixture.site).await;
    fixture
}

#[tokio::test]
async fn names_are_validated_together_or_sequentially_without_a_check() {
    let [add_a, add_b] = ["present a.example.", "present b.example."];
    let [remove_a, remove_b] = ["cleanup a.example.", "cleanup b.example."];
    for (sequential, expected) in
        [(false, [add_a, add_b, remove_a, remove_b]), (true, [add_a, remove_a, add_b, remove_b])]
    {
        let directory = tempfile::tempdir().unwrap();
        // This server never has the record.
        let resolver = mock::start(|_, _| Vec::new()).await;
        let mut fixture = fixture(hook(directory.path(), ""), resolver).await;
        fixture.client.settings.dns_check = false;
        fixture.client.settings.dns_sequential = sequential;
        let lines = fixture.attempt().await;
        assert_ne!(fixture.certificate(), fixture.before, "{lines:#?}");
        assert_eq!(hook_log(directory.path()), expected);
    }
}

#[tokio::test]
async fn changes_to_a_zone_do_not_overlap_and_other_zones_do_not_wait() {
    let directory = tempfile::tempdir().unwrap();
    // The first change to a.co.uk hangs until b.co.uk has changed. An overlapping one fails.
    let script = r#"case $2 in
        *.b.co.uk.) touch "$0.b" ;;
        *) mkdir "$0.a" && until [ -e "$0.b" ]; do sleep 0.05; done && rmdir "$0.a" ;;
    esac"#;
    let resolver = mock::start(|name, _| {
        vec![MockRecord::Zone(if name.ends_with("a.co.uk") { "a.co.uk" } else { "b.co.uk" })]
    });
    let fixture = fixture(hook(directory.path(), script), resolver.await).await;
    let client = &fixture.client;
    let change = async |name| {
        let record = Published::add(&client.settings, &client.keys, name, [0; 32], None);
        record.await.unwrap().remove().await;
    };
    let other_zone = async {
        while !directory.path().join("hook.a").exists() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        change("b.co.uk").await;
    };
    tokio::join!(change("a.co.uk"), change("x.a.co.uk"), change("y.z.a.co.uk"), other_zone);
    assert_eq!(hook_log(directory.path())[1], "present b.co.uk.");
}

#[tokio::test]
async fn an_attempt_has_time_for_the_other_orders_in_its_queue() {
    for (sequential, limit) in [(false, "within 400ms"), (true, "within 100ms")] {
        let directory = tempfile::tempdir().unwrap();
        let program = hook(directory.path(), "[ $1 = cleanup ] || sleep 60");
        let fixture = fixture(program, mock::start(|_, _| Vec::new()).await).await;
        let mut fixture = fixture.with_attempt_timeout(Duration::from_millis(100));
        fixture.client.settings.dns_sequential = sequential;
        let lines = fixture.attempt().await;
        assert!(lines.concat().contains(limit), "{lines:#?}");
    }
}

#[tokio::test]
async fn a_caching_resolver_is_not_queried_before_the_record_exists() {
    const DELAY: Duration = Duration::from_secs(1);
    for follow_cname in [true, false] {
        let directory = tempfile::tempdir().unwrap();
        let program = hook(directory.path(), "printf %s \"$3\" >\"$0.$2txt\"");
        let records = directory.path().to_owned();
        let first_query = Arc::new(Mutex::new(None));
        let queried = Arc::clone(&first_query);
        let mut missing = HashSet::new();
        let resolver = mock::start(move |name, _| {
            queried.lock().unwrap().get_or_insert_with(Instant::now);
            match std::fs::read_to_string(records.join(format!("hook.{name}.txt"))) {
                Ok(value) if !missing.contains(name) => vec![MockRecord::Text(value)],
                _ => {
                    missing.insert(name.to_owned());
                    Vec::new()
                }
            }
        });
        let mut fixture = fixture(program, resolver.await).await;
        fixture.client.settings.dns_follow_cname = follow_cname;
        if follow_cname {
            fixture.assert_fails("set acme.dns-delay and acme.dns-follow-cname = false").await;
            continue;
        }
        fixture.client.settings.dns_delay = DELAY;
        let started = Instant::now();
        let lines = fixture.attempt().await;
        assert_ne!(fixture.certificate(), fixture.before, "{lines:#?}");
        assert!(first_query.lock().unwrap().unwrap() >= started + DELAY);
    }
}

#[tokio::test]
async fn an_apparent_wildcard_is_followed_if_the_record_cannot_be_created_in_place() {
    let directory = tempfile::tempdir().unwrap();
    let program = hook(directory.path(), "[ \"$2\" = target.example. ]");
    // Contrary to RFC 4592, this provider applies wildcards below existing names too.
    let resolver = mock::start(|name, kind| {
        let is_alias = name != "target.example" && kind == TYPE::CNAME.into();
        is_alias.then_some(MockRecord::Alias("target.example")).into_iter().collect()
    });
    let mut fixture = fixture(program, resolver.await).await;
    fixture.client.settings.dns_check = false;
    let lines = fixture.attempt().await;
    assert_ne!(fixture.certificate(), fixture.before, "{lines:#?}");
    assert_eq!(
        hook_log(directory.path())[..3],
        ["present a.example.", "cleanup a.example.", "present target.example."]
    );
}

#[tokio::test]
async fn check_reports_unusable_dns_settings() {
    let resolver = mock::start(|_, _| Vec::new()).await;
    let keys = Fixture::new(|_, _| None).await.client.keys;
    let program = "dns-program = '/bin/true'";
    let listed = format!("{program}\ndns-name-servers = ['{resolver}']");
    for (own, expected) in [
        ("dns-program = '/nonexistent'".to_owned(), Some("/nonexistent can't be run")),
        ("dns-tsig-key = 'lost'".to_owned(), Some("has no key labelled lost")),
        (program.to_owned(), Some("the resolver knows no zone")),
        (format!("{program}\ndns-check = false"), None),
        (listed.clone(), Some("is a resolver")),
        (format!("{listed}\ndns-delay = '1s'\ndns-follow-cname = false"), None),
    ] {
        let config = Config::parse(&format!(
            "[acme]\nterms-agreed = true\ndns-resolvers = ['{resolver}']\n\
             [[site]]\nhost = '*.a.example'\ncert = 'acme'\nto = 'http://127.0.0.1:1'\n\
             [site.acme]\n{own}"
        ))
        .unwrap();
        let keys = Arc::clone(&keys);
        let warnings = tokio::task::spawn_blocking(move || dns_warnings(&config, &keys));
        let warnings = warnings.await.unwrap();
        assert_eq!(warnings.len(), usize::from(expected.is_some()), "{own}: {warnings:?}");
        assert!(expected.is_none_or(|expected| warnings[0].contains(expected)), "{warnings:?}");
    }
}
