//! Tests of machine discovery and engine selection.

use std::sync::Arc;

use super::*;
use crate::endpoint::ClientTls;

fn access() -> RemoteAccess {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    RemoteAccess { tls: ClientTls::new(config), name: None }
}

fn endpoint_at(address: &str) -> Endpoint {
    access().endpoint(address.parse().unwrap())
}

/// Returns a list from machine 0, in which machine `n` is in `zones[n]` at `tcp://m{n}:1`.
fn list(zones: &[&str]) -> MachineList {
    let status = |(machine, zone): (u16, &&str)| MachineStatus {
        machine,
        name: String::new(),
        zone: zone.parse().ok(),
        addresses: vec![format!("tcp://m{machine}:1")],
        applied: 1,
        engines: 1,
        clock_ahead_millis: 0,
        silent_secs: 0,
        stale_for_secs: 30,
    };
    let machines = (0..).zip(zones).map(status).collect();
    MachineList { own: 0, revision: 1, contact: Contact::InTouch, machines }
}

fn members_from(from: &str, list: &MachineList) -> Members {
    let mut members = Members::default();
    members.update(&endpoint_at(from), list);
    members
}

fn used(members: &Members, configured: &str, zone: &str) -> Vec<String> {
    let engines =
        members.engines(&[endpoint_at(configured)], &access(), zone.parse().ok().as_ref());
    engines.iter().map(|(endpoint, distance)| format!("{endpoint} {distance:?}")).collect()
}

#[test]
fn local_machine_comes_first_then_its_zone() {
    let members = members_from("/e", &list(&["a", "b", "a"]));
    let expected = ["/e Near", "tcp://m2:1 OtherMachine", "tcp://m1:1 OtherZone"];
    assert_eq!(used(&members, "/e", ""), expected);
    let expected = ["/e Near", "tcp://m1:1 OtherMachine", "tcp://m2:1 OtherZone"];
    assert_eq!(used(&members, "/e", "b"), expected);
}

#[test]
fn address_alias_is_in_the_zone_of_its_machine() {
    let members = members_from("tcp://alias:1", &list(&["a", "b"]));
    assert_eq!(used(&members, "tcp://m0:1", ""), ["tcp://m0:1 Near", "tcp://m1:1 Near"]);
    let expected = ["tcp://m1:1 Near", "tcp://alias:1 OtherZone", "tcp://m0:1 OtherZone"];
    assert_eq!(used(&members, "tcp://alias:1", "b"), expected);
}

#[test]
fn only_an_up_to_date_list_removes_a_machine() {
    let mut members = members_from("/e", &list(&["a", "b"]));
    let before = members.clone();
    let contact = Contact::CutOff { since_secs: 5, signs_for_secs: 25 };
    let cut_off = MachineList { contact, ..list(&["a"]) };
    let mut stopped = list(&["a", ""]);
    stopped.machines[1].engines = 0;
    stopped.machines[1].addresses = Vec::new();
    for reported in [&cut_off, &stopped, &list(&[])] {
        members.update(&endpoint_at("/e"), reported);
        assert_eq!(members, before, "{reported:?}");
    }
    members.update(&endpoint_at("/e"), &list(&["a"]));
    assert_eq!(used(&members, "/e", ""), ["/e Near"]);
    assert_eq!(members_from("/e", &cut_off), members, "an old list is better than none");
    members.update(&endpoint_at("/e"), &MachineList { contact: Contact::Alone, ..list(&[]) });
    assert_eq!(members, Members::default());
}

#[test]
fn machine_list_is_bounded_and_ignores_unix_sockets() {
    let mut reported = list(&["a"; 100]);
    reported.machines[1].addresses = vec!["/e".to_owned(), "tcp://\x1b".to_owned()];
    reported.machines[2].addresses = (1..100).map(|port| format!("tcp://m2:{port}")).collect();
    let members = members_from("/e", &reported);
    assert_eq!(members.machines().len(), MAX_MACHINES);
    assert_eq!(members.machines()[1].addresses(), []);
    assert_eq!(members.machines()[2].addresses().len(), 64);
}

#[test]
fn peer_login_is_never_sent_to_a_remote_engine() {
    let engines = members_from("/e", &list(&["a", "b"])).engines(&[], &access(), None);
    let identity = crate::Identity::with_process_uid("web".parse().unwrap());
    let now = std::time::Instant::now();
    assert!(identity.credential_for(&engines[0].0, now).is_none());
    assert!(identity.take_token_request());
    assert!(identity.credential_for(&endpoint_at("/e"), now).is_some());
}
