//! A scripted sequence of requests to two replicas, and the acknowledged state after each.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write;
use std::path::Path;

use keycore_engine::Resealed;
use keycore_wire::{
    ActivateCluster, Attributes, DeleteKey, FindKey, InitializeCluster, KeyAlgorithm, KeySelector,
    Logout, Operation, Role, UserChangePassword, UserCreate, UserDelete,
};

use super::recording::{ACKNOWLEDGEMENTS, DIRECTORY};
use crate::harness::{Client, Replica, World, generate, name, random_key, secret};

/// One request of the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Initialize,
    Activate,
    CreateUser {
        user: &'static str,
    },
    DeleteUser {
        user: &'static str,
    },
    /// An admin sets a new password, derived from `number`.
    SetPassword {
        user: &'static str,
        number: usize,
    },
    /// Logs in and out, which writes the attempt counter and a revocation.
    LoginLogout {
        user: &'static str,
    },
    /// A wrong password, which is counted.
    WrongPassword {
        user: &'static str,
    },
    MakeKey {
        user: &'static str,
        number: usize,
    },
    DeleteKey {
        user: &'static str,
        number: usize,
    },
    /// Makes a new generation of the cluster key, seals all records again with it, and deletes the
    /// old one.
    RotateClusterKey,
    /// Both replicas restart, which makes SQLite checkpoint its WAL.
    Restart,
}

pub(super) const ADMIN: &str = "root";

/// The whole history.
pub(super) fn script() -> Vec<Step> {
    use Step::{
        Activate, CreateUser, DeleteKey, DeleteUser, Initialize, LoginLogout, MakeKey, Restart,
        RotateClusterKey, SetPassword, WrongPassword,
    };
    let mut steps = vec![Initialize, Activate, CreateUser { user: "web" }, Restart];
    for round in 0..8 {
        let (user, other) = if round % 2 == 0 { ("mail", "web") } else { ("web", "mail") };
        if round % 4 == 0 {
            steps.push(CreateUser { user: "mail" });
        }
        steps.extend([
            MakeKey { user, number: round * 4 },
            MakeKey { user, number: round * 4 + 1 },
            WrongPassword { user },
            MakeKey { user: other, number: round * 4 + 2 },
            SetPassword { user, number: round },
            LoginLogout { user },
            DeleteKey { user, number: round * 4 },
        ]);
        match round % 4 {
            0 if round > 0 => steps.push(RotateClusterKey),
            1 => steps.push(Restart),
            3 => {
                let mail_keys = [(round - 3, 1), (round - 2, 2), (round - 1, 1), (round, 2)];
                steps.extend(
                    mail_keys.map(|(round, index)| DeleteKey {
                        user: "mail",
                        number: round * 4 + index,
                    }),
                );
                steps.push(DeleteUser { user: "mail" });
            }
            _ => {}
        }
    }
    steps
}

/// The cluster's state according to the replies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Known {
    pub(super) initialized: bool,
    /// Passwords and keys; empty before the activation.
    pub(super) users: BTreeMap<&'static str, Account>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Account {
    pub(super) password: String,
    pub(super) keys: BTreeSet<usize>,
}

impl Known {
    /// Returns the state after `step`.
    pub(super) fn after(&self, step: Step) -> Self {
        let mut known = self.clone();
        let account = |password| Account { password, keys: BTreeSet::new() };
        match step {
            Step::Initialize => known.initialized = true,
            Step::Activate => drop(known.users.insert(ADMIN, account(first_password(ADMIN)))),
            Step::CreateUser { user } => {
                known.users.insert(user, account(first_password(user)));
            }
            Step::DeleteUser { user } => drop(known.users.remove(user)),
            Step::SetPassword { user, number } => {
                known.users.get_mut(user).unwrap().password = later_password(user, number);
            }
            Step::MakeKey { user, number } => {
                known.users.get_mut(user).unwrap().keys.insert(number);
            }
            Step::DeleteKey { user, number } => {
                assert!(known.users.get_mut(user).unwrap().keys.remove(&number));
            }
            Step::LoginLogout { .. }
            | Step::WrongPassword { .. }
            | Step::RotateClusterKey
            | Step::Restart => {}
        }
        known
    }
}

/// Returns the management record that a step leaves in the audit log of its replica.
pub(super) fn recorded_as(step: Step) -> Option<&'static str> {
    match step {
        Step::Initialize => Some(InitializeCluster::NAME),
        Step::Activate => Some(ActivateCluster::NAME),
        Step::CreateUser { .. } => Some(UserCreate::NAME),
        Step::DeleteUser { .. } => Some(UserDelete::NAME),
        Step::SetPassword { .. } => Some(UserChangePassword::NAME),
        Step::LoginLogout { .. } => Some(Logout::NAME),
        Step::MakeKey { .. } => Some(keycore_wire::GenerateKey::NAME),
        Step::DeleteKey { .. } => Some(DeleteKey::NAME),
        Step::RotateClusterKey => Some(keycore_wire::RotateClusterKey::NAME),
        Step::WrongPassword { .. } | Step::Restart => None,
    }
}

/// Returns the number of the replica that a step goes to.
pub(super) fn replica_of(index: usize) -> u16 {
    u16::from(index % 3 == 1)
}

pub(super) fn label(number: usize) -> String {
    format!("key-{number}")
}

fn first_password(user: &str) -> String {
    format!("the first password of {user}")
}

fn later_password(user: &str, number: usize) -> String {
    format!("password {number} of {user}")
}

/// The recorded process. It runs the history in the directory named by [`DIRECTORY`], and
/// acknowledges each step.
#[test]
#[ignore = "helper"]
fn recorded() {
    let directory = std::env::var_os(DIRECTORY).expect("another test starts this one");
    let directory = Path::new(&directory);
    let mut acknowledgements = File::create(directory.join(ACKNOWLEDGEMENTS)).unwrap();
    let mut replicas = Some([0, 1].map(|number| World::on_disk(directory, number)));
    let mut known = Known::default();
    for (index, step) in script().into_iter().enumerate() {
        if step == Step::Restart {
            drop(replicas.take());
            replicas = Some([0, 1].map(|number| World::on_disk(directory, number)));
        }
        let replica = &replicas.as_ref().unwrap()[usize::from(replica_of(index))];
        replica.follow();
        run_step(step, replica, &known);
        known = known.after(step);
        let line = format!("{index}");
        assert_eq!(acknowledgements.write(line.as_bytes()).unwrap(), line.len());
    }
}

fn run_step(step: Step, replica: &Replica, known: &Known) {
    match step {
        Step::Restart => {}
        Step::Initialize => drop(replica.client().call(&InitializeCluster).unwrap()),
        Step::Activate => {
            let password = secret(&first_password(ADMIN));
            replica.client().call(&ActivateCluster { admin: name(ADMIN), password }).unwrap();
        }
        Step::CreateUser { user } => {
            let password = secret(&first_password(user));
            let create = UserCreate {
                idempotency_key: random_key(),
                name: name(user),
                role: Role::CryptoUser,
                password: Some(password),
                peer_uid: None,
            };
            client_of(replica, known, ADMIN).call(&create).unwrap();
        }
        Step::DeleteUser { user } => {
            client_of(replica, known, ADMIN).call(&UserDelete { name: name(user) }).unwrap();
        }
        Step::SetPassword { user, number } => {
            let new = secret(&later_password(user, number));
            let change = UserChangePassword { name: Some(name(user)), current: None, new };
            client_of(replica, known, ADMIN).call(&change).unwrap();
        }
        Step::RotateClusterKey => {
            client_of(replica, known, ADMIN).call(&keycore_wire::RotateClusterKey).unwrap();
            while replica.engine.reseal(replica.now()).unwrap() != Resealed::Complete {}
        }
        Step::LoginLogout { user } => drop(client_of(replica, known, user).call(&Logout).unwrap()),
        Step::WrongPassword { user } => {
            drop(replica.client().login(user, "not this one").unwrap_err());
        }
        Step::MakeKey { user, number } => {
            let request = generate(KeyAlgorithm::P256, Attributes::SIGN, &label(number));
            client_of(replica, known, user).call(&request).unwrap();
        }
        Step::DeleteKey { user, number } => {
            let mut client = client_of(replica, known, user);
            let key = KeySelector::Label(label(number).parse().unwrap());
            let key = client.call(&FindKey { key }).unwrap().id;
            client.call(&DeleteKey { key }).unwrap();
        }
    }
}

/// Returns a connection of a user, logged in with the known password.
pub(super) fn client_of(replica: &Replica, known: &Known, user: &str) -> Client {
    let mut client = replica.client();
    client.login(user, &known.users[user].password).unwrap();
    client
}
