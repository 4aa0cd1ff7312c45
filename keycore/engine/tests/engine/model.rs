//! Sends random request sequences to two replicas of one store, and compares the results with a
//! simple model of users, permissions and keys.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use keycore_wire::{
    Attributes, DeleteKey, FindKey, KeyAlgorithm, KeyId, KeySelector, ListKeys, Logout, MAX_PAGE,
    Operation, Refusal, RefusalCode, Role, Sign, SignatureScheme, UserChangePassword, UserCreate,
    UserDelete, UserList,
};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::harness::{Client, Replica, World, generate, name, random_key, secret};

/// Wrong passwords in a row that lock an account.
const MAX_WRONG_PASSWORDS: usize = 6;

/// Number of connections. Even ones go to the first replica, odd ones to the second.
const CONNECTIONS: usize = 4;

/// Longer than the throttling delay after wrong passwords, and shorter than any session.
const STEP_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy)]
enum Step {
    Login {
        user: u8,
        password: u8,
    },
    Logout,
    CreateUser {
        user: u8,
        role: Role,
    },
    DeleteUser {
        user: u8,
    },
    SetPassword {
        user: u8,
        new: u8,
    },
    ChangeOwnPassword {
        current: u8,
        new: u8,
    },
    CreateKey {
        label: u8,
    },
    DeleteKey {
        owner: u8,
        label: u8,
    },
    Sign {
        owner: u8,
        label: u8,
    },
    FindKey {
        label: u8,
    },
    ListKeys,
    ListUsers,
    /// The replica restarts, which closes its connections.
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    let user = 0..4u8;
    let label = 0..3u8;
    // Mostly the right password, so that most connections are logged in.
    let password = prop_oneof![6 => Just(0), 1 => Just(1u8)];
    let role = prop_oneof![2 => Just(Role::CryptoUser), 1 => Just(Role::Admin)];
    prop_oneof![
        8 => (user.clone(), password.clone())
            .prop_map(|(user, password)| Step::Login { user, password }),
        1 => Just(Step::Logout),
        4 => (user.clone(), role).prop_map(|(user, role)| Step::CreateUser { user, role }),
        2 => user.clone().prop_map(|user| Step::DeleteUser { user }),
        1 => (user.clone(), password.clone())
            .prop_map(|(user, new)| Step::SetPassword { user, new }),
        1 => (password.clone(), password)
            .prop_map(|(current, new)| Step::ChangeOwnPassword { current, new }),
        5 => label.clone().prop_map(|label| Step::CreateKey { label }),
        2 => (user.clone(), label.clone())
            .prop_map(|(owner, label)| Step::DeleteKey { owner, label }),
        3 => (user, label.clone()).prop_map(|(owner, label)| Step::Sign { owner, label }),
        2 => label.prop_map(|label| Step::FindKey { label }),
        2 => Just(Step::ListKeys),
        1 => Just(Step::ListUsers),
        1 => Just(Step::Restart),
    ]
}

/// The result of a request, as far as the model predicts it.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Response {
    Done,
    Key(KeyId),
    Keys(BTreeSet<KeyId>),
    Users(BTreeSet<String>),
    Refused(RefusalCode),
}

struct Account {
    role: Role,
    password: u8,
    /// Changes with each new password or re-created user, which invalidates earlier sessions.
    credential: u32,
    wrong_passwords: BTreeSet<u8>,
    keys: BTreeMap<u8, KeyId>,
}

/// The users, their keys, and the login of each connection.
struct Model {
    users: BTreeMap<u8, Account>,
    logins: [Option<(u8, u32)>; CONNECTIONS],
    credential_counter: u32,
}

impl Model {
    /// Makes a model with the admin 0 and the crypto user 1.
    fn new() -> Self {
        let mut model =
            Self { users: BTreeMap::new(), logins: [None; CONNECTIONS], credential_counter: 0 };
        model.add(0, Role::Admin);
        model.add(1, Role::CryptoUser);
        model
    }

    fn add(&mut self, user: u8, role: Role) {
        self.credential_counter += 1;
        let account = Account {
            role,
            password: 0,
            credential: self.credential_counter,
            wrong_passwords: BTreeSet::new(),
            keys: BTreeMap::new(),
        };
        self.users.insert(user, account);
    }

    /// Returns a connection's user, if the session is valid and the user has one of `roles`.
    fn actor(&self, connection: usize, roles: &[Role]) -> Result<u8, RefusalCode> {
        let (user, credential) = self.logins[connection].ok_or(RefusalCode::NotLoggedIn)?;
        let account = self.users.get(&user).filter(|account| account.credential == credential);
        let account = account.ok_or(RefusalCode::SessionEnded)?;
        if roles.contains(&account.role) { Ok(user) } else { Err(RefusalCode::PermissionDenied) }
    }

    fn check_password(&mut self, user: u8, password: u8) -> Result<&mut Account, RefusalCode> {
        let account = self.users.get_mut(&user).ok_or(RefusalCode::BadCredentials)?;
        if account.wrong_passwords.len() >= MAX_WRONG_PASSWORDS {
            return Err(RefusalCode::AccountLocked);
        }
        if account.password != password {
            account.wrong_passwords.insert(password);
            return Err(RefusalCode::BadCredentials);
        }
        account.wrong_passwords.clear();
        Ok(account)
    }

    fn set_password(&mut self, user: u8, new: u8) -> Result<u32, RefusalCode> {
        self.credential_counter += 1;
        let account = self.users.get_mut(&user).ok_or(RefusalCode::NotFound)?;
        (account.password, account.wrong_passwords, account.credential) =
            (new, BTreeSet::new(), self.credential_counter);
        Ok(self.credential_counter)
    }

    /// Returns the expected result of a step. `created` is the id of the key, if the engine made
    /// one.
    fn apply(
        &mut self,
        connection: usize,
        step: Step,
        created: Option<KeyId>,
    ) -> Result<Response, RefusalCode> {
        const ADMIN: &[Role] = &[Role::Admin];
        const CRYPTO_USER: &[Role] = &[Role::CryptoUser];
        const ANY_ROLE: &[Role] = &[Role::Admin, Role::CryptoUser];
        match step {
            Step::Login { user, password } => {
                let credential = self.check_password(user, password)?.credential;
                self.logins[connection] = Some((user, credential));
            }
            Step::Logout => {
                self.actor(connection, ANY_ROLE)?;
                self.logins[connection] = None;
            }
            Step::CreateUser { user, role } => {
                self.actor(connection, ADMIN)?;
                if self.users.contains_key(&user) {
                    return Err(RefusalCode::AlreadyExists);
                }
                self.add(user, role);
            }
            Step::DeleteUser { user } => {
                self.actor(connection, ADMIN)?;
                let account = self.users.get(&user).ok_or(RefusalCode::NotFound)?;
                if !account.keys.is_empty() {
                    return Err(RefusalCode::OwnsKeys);
                }
                let admins =
                    self.users.values().filter(|account| account.role == Role::Admin).count();
                if account.role == Role::Admin && admins == 1 {
                    return Err(RefusalCode::LastAdmin);
                }
                self.users.remove(&user);
            }
            Step::SetPassword { user, new } => {
                // Users who set their own password need the current one, even if they give their
                // name. It is not given here.
                match self.actor(connection, ANY_ROLE)? {
                    actor if actor == user => return Err(RefusalCode::BadCredentials),
                    _ => self.actor(connection, ADMIN)?,
                };
                self.set_password(user, new)?;
            }
            Step::ChangeOwnPassword { current, new } => {
                let actor = self.actor(connection, ANY_ROLE)?;
                self.check_password(actor, current)?;
                let credential = self.set_password(actor, new)?;
                self.logins[connection] = Some((actor, credential));
            }
            Step::CreateKey { label } => {
                let actor = self.actor(connection, CRYPTO_USER)?;
                let keys = &mut self.users.get_mut(&actor).unwrap().keys;
                if keys.contains_key(&label) {
                    return Err(RefusalCode::AlreadyExists);
                }
                keys.insert(label, created.ok_or(RefusalCode::Internal)?);
            }
            Step::DeleteKey { owner, label } => {
                let actor = self.actor(connection, CRYPTO_USER)?;
                self.own_key(actor, owner, label)?;
                self.users.get_mut(&actor).unwrap().keys.remove(&label);
            }
            Step::Sign { owner, label } => {
                let actor = self.actor(connection, CRYPTO_USER)?;
                self.own_key(actor, owner, label)?;
            }
            Step::FindKey { label } => {
                let actor = self.actor(connection, CRYPTO_USER)?;
                return self.own_key(actor, actor, label).map(Response::Key);
            }
            Step::ListKeys => {
                let actor = self.actor(connection, CRYPTO_USER)?;
                return Ok(Response::Keys(self.users[&actor].keys.values().copied().collect()));
            }
            Step::ListUsers => {
                // Anybody may list users, but a client whose session has ended is refused so that
                // it notices.
                if self.actor(connection, ANY_ROLE) == Err(RefusalCode::SessionEnded) {
                    return Err(RefusalCode::SessionEnded);
                }
                return Ok(Response::Users(
                    self.users.keys().map(|user| user_name(*user)).collect(),
                ));
            }
            Step::Restart => {
                (0..CONNECTIONS)
                    .filter(|other| other % 2 == connection % 2)
                    .for_each(|other| self.logins[other] = None);
            }
        }
        Ok(Response::Done)
    }

    /// Returns the key of `owner` if that is `actor`. Other users' keys are invisible.
    fn own_key(&self, actor: u8, owner: u8, label: u8) -> Result<KeyId, RefusalCode> {
        let key = self.users[&actor].keys.get(&label).filter(|_| actor == owner);
        key.copied().ok_or(RefusalCode::NotFound)
    }

    fn key(&self, owner: u8, label: u8) -> KeyId {
        let account = self.users.get(&owner);
        account.and_then(|account| account.keys.get(&label)).copied().unwrap_or(KeyId([9; 16]))
    }
}

/// Both replicas and their connections.
struct Replicas {
    world: World,
    replicas: [Replica; 2],
    clients: [Client; CONNECTIONS],
}

impl Replicas {
    fn new() -> Self {
        let (world, first) = World::active();
        let mut root = first.client_of("root");
        root.call(&create(0, Role::Admin)).unwrap();
        let mut admin = first.client();
        admin.login(&user_name(0), &password(0)).unwrap();
        admin.call(&create(1, Role::CryptoUser)).unwrap();
        for name in ["root", "web"] {
            admin.call(&UserDelete { name: crate::harness::name(name) }).unwrap();
        }
        let replicas = [first, world.replica(1)];
        let clients = core::array::from_fn(|connection| replicas[connection % 2].client());
        Self { world, replicas, clients }
    }

    /// Lets every replica catch up with its siblings. In production this takes up to 25 ms.
    fn follow(&self) {
        self.world.advance(STEP_INTERVAL);
        self.replicas.iter().for_each(|replica| {
            replica.follow();
        });
    }

    fn apply(&mut self, model: &Model, connection: usize, step: Step) -> Response {
        if let Step::Restart = step {
            let number = u16::try_from(connection % 2).unwrap();
            self.replicas[connection % 2] = self.world.replica(number);
            for other in (0..CONNECTIONS).filter(|other| other % 2 == connection % 2) {
                self.clients[other] = self.replicas[connection % 2].client();
            }
            return Response::Done;
        }
        let client = &mut self.clients[connection];
        match step {
            Step::Login { user, password } => {
                done(client.login(&user_name(user), &self::password(password)))
            }
            Step::Logout => done(client.call(&Logout)),
            Step::CreateUser { user, role } => done(client.call(&create(user, role))),
            Step::DeleteUser { user } => {
                done(client.call(&UserDelete { name: name(&user_name(user)) }))
            }
            Step::SetPassword { user, new } => {
                let name = Some(name(&user_name(user)));
                done(client.call(&UserChangePassword {
                    name,
                    current: None,
                    new: secret(&password(new)),
                }))
            }
            Step::ChangeOwnPassword { current, new } => {
                let current = Some(secret(&password(current)));
                let new = secret(&password(new));
                done(client.call(&UserChangePassword { name: None, current, new }))
            }
            Step::CreateKey { label } => {
                let request = generate(KeyAlgorithm::Ed25519, Attributes::SIGN, &label_name(label));
                map_response(client.call(&request), |created| Response::Key(created.id))
            }
            Step::DeleteKey { owner, label } => {
                done(client.call(&DeleteKey { key: model.key(owner, label) }))
            }
            Step::Sign { owner, label } => done(sign(client, model.key(owner, label))),
            Step::FindKey { label } => {
                let key = KeySelector::Label(label_name(label).parse().unwrap());
                map_response(client.call(&FindKey { key }), |found| Response::Key(found.id))
            }
            Step::ListKeys => map_response(keys(client), Response::Keys),
            Step::ListUsers => {
                let page = client.call(&UserList { after: None, limit: MAX_PAGE });
                map_response(page, |page| {
                    Response::Users(page.users.iter().map(|user| user.name.to_string()).collect())
                })
            }
            Step::Restart => unreachable!("above"),
        }
    }

    /// Checks that every replica gives every user the right keys at the end.
    fn assert_matches_model(&self, model: &Model) {
        for (user, account) in model
            .users
            .iter()
            .filter(|(_, account)| account.wrong_passwords.len() < MAX_WRONG_PASSWORDS)
        {
            for replica in &self.replicas {
                let mut client = replica.client();
                client.login(&user_name(*user), &password(account.password)).unwrap();
                self.follow();
                if account.role == Role::CryptoUser {
                    assert_eq!(
                        keys(&mut client).unwrap(),
                        account.keys.values().copied().collect()
                    );
                    account.keys.values().for_each(|key| drop(sign(&mut client, *key).unwrap()));
                }
            }
        }
    }
}

fn done<T>(result: Result<T, Refusal>) -> Response {
    map_response(result, |_| Response::Done)
}

fn map_response<T>(result: Result<T, Refusal>, on_success: impl FnOnce(T) -> Response) -> Response {
    result.map_or_else(|refusal| Response::Refused(refusal.code), on_success)
}

fn keys(client: &mut Client) -> Result<BTreeSet<KeyId>, Refusal> {
    let page = client.call(&ListKeys { after: None, limit: MAX_PAGE })?;
    Ok(page.keys.iter().map(|key| key.id).collect())
}

fn sign(client: &mut Client, key: KeyId) -> Result<<Sign<'static> as Operation>::Reply, Refusal> {
    client.call(&Sign { key, scheme: SignatureScheme::Ed25519, message: b"anything" })
}

fn create(user: u8, role: Role) -> UserCreate {
    let name = name(&user_name(user));
    let password = Some(secret(&password(0)));
    UserCreate { idempotency_key: random_key(), name, role, password, peer_uid: None }
}

fn user_name(user: u8) -> String {
    format!("user-{user}")
}

fn label_name(label: u8) -> String {
    format!("label-{label}")
}

fn password(number: u8) -> String {
    format!("password number {number}")
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn two_replicas_match_the_model(steps in vec((0..CONNECTIONS, step()), 1..80)) {
        let mut model = Model::new();
        let mut replicas = Replicas::new();
        for (index, (connection, step)) in steps.into_iter().enumerate() {
            replicas.follow();
            let response = replicas.apply(&model, connection, step);
            let (created, response) = match (step, response) {
                (Step::CreateKey { .. }, Response::Key(id)) => (Some(id), Response::Done),
                (_, response) => (None, response),
            };
            let expected = model.apply(connection, step, created).unwrap_or_else(Response::Refused);
            prop_assert_eq!(
                response,
                expected,
                "step {}: {:?} on connection {}",
                index,
                step,
                connection
            );
        }
        replicas.follow();
        replicas.assert_matches_model(&model);
    }
}
