//! A scripted sequence of requests to two replicas, and the expected state after each request.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write;
use std::path::Path;

use keycore_engine::ResealOutcome;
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
    CreateKey {
        user: &'static str,
        number: usize,
    },
    DeleteKey {
        user: &'static str,
        number: usize,
    },
    /// Adds a generation of the cluster key, reseals all records with it, and deletes the old one.
    RotateClusterKey,
    /// Both replicas restart, which makes SQLite checkpoint its WAL.
    Restart,
}

pub(super) const ADMIN: &str = "root";

/// The whole history.
pub(super) fn script() -> Vec<Step> {
    use Step::{
        Activate, CreateKey, CreateUser, DeleteKey, DeleteUser, Initialize, LoginLogout, Restart,
        RotateClusterKey, SetPassword, WrongPassword,
    };
    let mut steps = vec![Initialize, Activate, CreateUser { user: "web" }, Restart];
    for round in 0..8 {
        let (user, other) = if round % 2 == 0 { ("mail", "web") } else { ("web", "mail") };
        if round % 4 == 0 {
            steps.push(CreateUser { user: "mail" });
        }
        steps.extend([
            CreateKey { user, number: round * 4 },
            CreateKey { user, number: round * 4 + 1 },
            WrongPassword { user },
            CreateKey { user: other, number: round * 4 + 2 },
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
pub(super) struct ClusterModel {
    pub(super) initialized: bool,
    /// Passwords and keys; empty before the activation.
    pub(super) users: BTreeMap<&'static str, Account>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Account {
    pub(super) password: String,
    pub(super) keys: BTreeSet<usize>,
}

impl ClusterModel {
    /// Returns the state after `step`.
    pub(super) fn after(&self, step: Step) -> Self {
        let mut model = self.clone();
        let account = |password| Account { password, keys: BTreeSet::new() };
        match step {
            Step::Initialize => model.initialized = true,
            Step::Activate => drop(model.users.insert(ADMIN, account(first_password(ADMIN)))),
            Step::CreateUser { user } => {
                model.users.insert(user, account(first_password(user)));
            }
            Step::DeleteUser { user } => drop(model.users.remove(user)),
            Step::SetPassword { user, number } => {
                model.users.get_mut(user).unwrap().password = later_password(user, number);
            }
            Step::CreateKey { user, number } => {
                model.users.get_mut(user).unwrap().keys.insert(number);
            }
            Step::DeleteKey { user, number } => {
                assert!(model.users.get_mut(user).unwrap().keys.remove(&number));
            }
            Step::LoginLogout { .. }
            | Step::WrongPassword { .. }
            | Step::RotateClusterKey
            | Step::Restart => {}
        }
        model
    }
}

/// Returns the management record that a step leaves in the audit log of its replica.
pub(super) fn audit_operation(step: Step) -> Option<&'static str> {
    match step {
        Step::Initialize => Some(InitializeCluster::NAME),
        Step::Activate => Some(ActivateCluster::NAME),
        Step::CreateUser { .. } => Some(UserCreate::NAME),
        Step::DeleteUser { .. } => Some(UserDelete::NAME),
        Step::SetPassword { .. } => Some(UserChangePassword::NAME),
        Step::LoginLogout { .. } => Some(Logout::NAME),
        Step::CreateKey { .. } => Some(keycore_wire::GenerateKey::NAME),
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
    let mut model = ClusterModel::default();
    for (index, step) in script().into_iter().enumerate() {
        if step == Step::Restart {
            drop(replicas.take());
            replicas = Some([0, 1].map(|number| World::on_disk(directory, number)));
        }
        let replica = &replicas.as_ref().unwrap()[usize::from(replica_of(index))];
        replica.follow();
        run_step(step, replica, &model);
        model = model.after(step);
        let line = format!("{index}");
        assert_eq!(acknowledgements.write(line.as_bytes()).unwrap(), line.len());
    }
}

fn run_step(step: Step, replica: &Replica, model: &ClusterModel) {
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
            client_of(replica, model, ADMIN).call(&create).unwrap();
        }
        Step::DeleteUser { user } => {
            client_of(replica, model, ADMIN).call(&UserDelete { name: name(user) }).unwrap();
        }
        Step::SetPassword { user, number } => {
            let new = secret(&later_password(user, number));
            let change = UserChangePassword { name: Some(name(user)), current: None, new };
            client_of(replica, model, ADMIN).call(&change).unwrap();
        }
        Step::RotateClusterKey => {
            client_of(replica, model, ADMIN).call(&keycore_wire::RotateClusterKey).unwrap();
            while replica.engine.reseal(replica.now()).unwrap() != ResealOutcome::Complete {}
        }
        Step::LoginLogout { user } => drop(client_of(replica, model, user).call(&Logout).unwrap()),
        Step::WrongPassword { user } => {
            drop(replica.client().login(user, "not this one").unwrap_err());
        }
        Step::CreateKey { user, number } => {
            let request = generate(KeyAlgorithm::P256, Attributes::SIGN, &label(number));
            client_of(replica, model, user).call(&request).unwrap();
        }
        Step::DeleteKey { user, number } => {
            let mut client = client_of(replica, model, user);
            let key = KeySelector::Label(label(number).parse().unwrap());
            let key = client.call(&FindKey { key }).unwrap().id;
            client.call(&DeleteKey { key }).unwrap();
        }
    }
}

/// Returns a connection of a user, logged in with the known password.
pub(super) fn client_of(replica: &Replica, model: &ClusterModel, user: &str) -> Client {
    let mut client = replica.client();
    client.login(user, &model.users[user].password).unwrap();
    client
}
