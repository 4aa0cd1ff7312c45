//! Checks the table of `docs/permissions.md` operation by operation: a live engine must answer each
//! role as the table says.

use std::collections::BTreeMap;

use data_encoding::HEXLOWER;
use keycore_wire::{
    ActivateCluster, Attribute, AttributeChange, DeleteKey, Hello, InitializeCluster, KeyId,
    KeyPurpose, QuorumPropose, RefusalCode, Request, Role, Secret, SessionFilter, SessionList,
    SetAttribute, UserChangePassword, UserRegisterKey, encode_request, frame,
};

use crate::harness::{Client, PASSWORD, World, name, secret};

const TABLE: &str = include_str!("../../../../docs/permissions.md");
const SAMPLES: &str = include_str!("../../../../docs/internals/wire-samples.md");

/// The roles, in the order of [`allowed_roles`].
const ROLES: [&str; 5] = ["anonymous", "pre-officer", "admin", "crypto user", "appliance user"];

/// Row names for the two variants of `UserChangePassword`.
const OWN_PASSWORD: &str = "UserChangePassword (own)";
const OTHERS_PASSWORD: &str = "UserChangePassword (another's)";

/// Returns the documented operations, and for each role whether it may use them.
fn documented() -> BTreeMap<String, [bool; 5]> {
    let (_, table) = TABLE.split_once("| roles | operations |\n|---|---|\n").unwrap();
    let mut documented = BTreeMap::new();
    for line in table.lines() {
        let (roles, operations) = line.trim_matches(['|', ' ']).split_once(" | ").unwrap();
        let roles = match roles {
            "all" => ROLES.to_vec(),
            // No role is enough. clients.rs and old_keys.rs test those callers.
            "trust anchor" | "web machine" | "local root or engine's user" => Vec::new(),
            _ => roles.split(", ").collect(),
        };
        assert!(roles.iter().all(|role| ROLES.contains(role)), "unknown role in {roles:?}");
        let allowed = ROLES.map(|role| roles.contains(&role));
        for operation in operations.split(", ") {
            let previous = documented.insert(operation.to_owned(), allowed);
            assert_eq!(previous, None, "{operation} is listed twice");
        }
    }
    documented
}

/// Returns the body of an operation's request from `docs/internals/wire-samples.md`.
pub(crate) fn sample(operation: &str) -> Vec<u8> {
    let head = format!("```hex {operation} request\n");
    let (_, rest) = SAMPLES.split_once(&head).unwrap_or_else(|| panic!("no sample of {operation}"));
    let (hex, _) = rest.split_once("```").unwrap();
    let bytes = HEXLOWER.decode(hex.replace([' ', '\n'], "").as_bytes()).unwrap();
    frame::split(&bytes, frame::MAX_FRAME).unwrap().unwrap().0.body.to_vec()
}

/// Returns every row that the table must have, with its request.
fn requests() -> BTreeMap<String, Vec<u8>> {
    let mut requests: BTreeMap<_, _> =
        Request::TABLE.iter().map(|(_, name)| ((*name).to_owned(), sample(name))).collect();
    let own = requests.remove("UserChangePassword").unwrap();
    requests.insert(OWN_PASSWORD.to_owned(), own);
    let mut body = Vec::new();
    let others = UserChangePassword {
        name: Some(name("nobody")),
        current: None,
        new: secret("another password"),
    };
    encode_request(&others, &mut body).unwrap();
    requests.insert(OTHERS_PASSWORD.to_owned(), body);
    let others = requests.remove("SessionList").unwrap();
    requests.insert("SessionList (another's)".to_owned(), others);
    let mut body = Vec::new();
    encode_request(&SessionList { of: SessionFilter::Own, after: None, limit: 64 }, &mut body)
        .unwrap();
    requests.insert("SessionList (own)".to_owned(), body);
    let another = requests.remove("SetAttribute").unwrap();
    requests.insert("SetAttribute (another)".to_owned(), another);
    let mut body = Vec::new();
    let change = AttributeChange::Set(Attribute::Trusted, true);
    encode_request(&SetAttribute { key: KeyId([1; 16]), change }, &mut body).unwrap();
    requests.insert("SetAttribute (trusted)".to_owned(), body);
    let service = requests.remove("QuorumPropose").unwrap();
    requests.insert("QuorumPropose (a service's)".to_owned(), service);
    let mut inner = Vec::new();
    let mut body = Vec::new();
    encode_request(&DeleteKey { key: KeyId([1; 16]) }, &mut inner).unwrap();
    encode_request(&QuorumPropose { operation: Secret::new(inner) }, &mut body).unwrap();
    requests.insert("QuorumPropose (a key's)".to_owned(), body);
    let approval = requests.remove("UserRegisterKey").unwrap();
    requests.insert("UserRegisterKey (for approvals)".to_owned(), approval);
    let purpose = KeyPurpose::SecondFactor;
    let proof = Vec::new();
    let current = Some(secret(PASSWORD));
    let mut body = Vec::new();
    encode_request(&UserRegisterKey { purpose, spki: vec![0x30, 0x00], proof, current }, &mut body)
        .unwrap();
    requests.insert("UserRegisterKey (second factor)".to_owned(), body);
    requests
}

/// Returns whether a live engine allows the operation, for each role.
fn allowed_roles(operation: &str, body: &[u8]) -> [bool; 5] {
    let (_world, active) = World::active();
    let mut root = active.client_of("root");
    root.create_user("crypto", Role::CryptoUser).unwrap();
    root.create_user("appliance", Role::ApplianceUser).unwrap();
    let fresh = World::new();
    let initialized = fresh.replica(0);
    let sealed = std::cell::LazyCell::new(crate::unseal::sealed);
    let mut anonymous = match operation {
        "InitializeCluster" | "InitializeBy" | "BackupRestore" => initialized.client(),
        "UnsealCluster" => sealed.1.client(),
        "Hello" => active.raw_client(),
        _ => active.client(),
    };
    let anonymous_allowed = is_allowed(&mut anonymous, body);
    if !operation.starts_with("Initialize") {
        initialized.client().call(&InitializeCluster).unwrap();
    }
    [
        anonymous_allowed,
        is_allowed(&mut initialized.client(), body),
        is_allowed(&mut active.client_of("root"), body),
        is_allowed(&mut active.client_of("crypto"), body),
        is_allowed(&mut active.client_of("appliance"), body),
    ]
}

fn is_allowed(client: &mut Client, body: &[u8]) -> bool {
    const DENIED: [u8; 3] = [
        RefusalCode::NotLoggedIn.code(),
        RefusalCode::PermissionDenied.code(),
        RefusalCode::WrongClusterState.code(),
    ];
    match client.send(body).body[..] {
        [0, ..] => true,
        [1, code, ..] => {
            // `Request` is non-exhaustive, so the compiler does not check this.
            let unknown = RefusalCode::UnknownOperation.code();
            assert_ne!(code, unknown, "opcode {:#04x} has no arm in `execute`", body[0]);
            !DENIED.contains(&code)
        }
        ref other => panic!("{other:?} is not a reply"),
    }
}

#[test]
fn the_documented_permission_table_matches_the_engine() {
    let documented = documented();
    let requests = requests();
    let missing: Vec<_> = requests.keys().filter(|row| !documented.contains_key(*row)).collect();
    assert!(missing.is_empty(), "docs/permissions.md does not list {missing:?}");
    let mut mismatches = Vec::new();
    for (row, cells) in &documented {
        let body = requests.get(row).unwrap_or_else(|| panic!("{row} is not an operation"));
        let allowed_roles = allowed_roles(row, body);
        for ((role, documented_answer), answered) in ROLES.iter().zip(cells).zip(allowed_roles) {
            if *documented_answer != answered {
                mismatches.push(format!(
                    "{row} by {role}: documented {documented_answer}, answered {answered}"
                ));
            }
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
    println!("{} operations × {} roles agree", documented.len(), ROLES.len());
}

#[test]
fn the_pre_officer_is_gone_once_there_is_an_admin() {
    let world = World::new();
    let replica = world.replica(0);
    let mut client = replica.raw_client();
    client.call(&Hello::new("test")).unwrap();
    client.call(&InitializeCluster).unwrap();
    let activate = |admin| ActivateCluster { admin: name(admin), password: secret(PASSWORD) };
    client.call(&activate("root")).unwrap();
    assert_eq!(client.refused(&activate("mallory")), RefusalCode::WrongClusterState);
    assert_eq!(
        replica.client_of("root").refused(&activate("mallory")),
        RefusalCode::PermissionDenied
    );
}
