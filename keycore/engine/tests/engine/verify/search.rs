//! One run of the search: sends the searcher's requests, and judges those that the engine accepts.

use std::collections::{BTreeSet, HashSet};
use std::fmt::Write;
use std::rc::Rc;

use keycore_store::simulation::Random;
use keycore_wire::{
    Attributes, KeyTemplate, Operation, Ping, QuorumApprove, QuorumDelete, QuorumPropose,
    RefusalCode, ReplyError, Secret, decode_reply, encode_request,
};
use tempfile::TempDir;

use super::cluster::{ACCOMPLICE, ADMIN, APPROVERS, Cluster, OWNER};
use super::knowledge::{Access, Input, Key, Knowledge, Origin, Violation};
use super::offline::random_secret;
use crate::harness::{Client, Replica, name};

pub(super) struct Search<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) replica: Replica,
    pub(super) searcher: Searcher,
    pub(super) known: Knowledge<'a>,
    /// An AES key that the searcher has outside the engine.
    pub(super) known_aes: Vec<u8>,
    /// Moves use only keys and inputs whose depth is less than this.
    pub(super) max_depth: usize,
    /// The operations that were accepted, or lacked only approvals.
    pub(super) effective: BTreeSet<&'static str>,
    pub(super) requests: usize,
    pub(super) accepted: usize,
    /// The searcher's connection.
    pub(super) client: Client,
    /// The owner's connection, for setting up the scenario.
    pub(super) owner: Client,
    admin: Option<Client>,
    order: Order,
    expected: Option<Violation>,
    done: HashSet<String>,
    labels: usize,
    _directory: TempDir,
}

impl<'a> Search<'a> {
    /// Starts an engine. The run ends early at any violation other than the `expected` one.
    pub(super) fn new(
        cluster: &'a Cluster,
        searcher: Searcher,
        order: Order,
        expected: Option<Violation>,
    ) -> Self {
        let (directory, replica) = cluster.copy();
        let is_admin = matches!(searcher, Searcher::OwnerAndAdmin | Searcher::Admin);
        let known_aes = random_secret();
        let mut known = Knowledge::new(&cluster.known_rsa);
        known.add_plaintext(&known_aes);
        Self {
            cluster,
            searcher,
            known,
            known_aes,
            max_depth: usize::MAX,
            effective: BTreeSet::new(),
            requests: 0,
            accepted: 0,
            client: replica.client_of(searcher.user()),
            owner: replica.client_of(OWNER),
            admin: is_admin.then(|| replica.client_of(ADMIN)),
            replica,
            order,
            expected,
            done: HashSet::new(),
            labels: 0,
            _directory: directory,
        }
    }

    /// Returns the values to try for an argument: all of them, or a random one.
    pub(super) fn pick<T>(&mut self, values: impl IntoIterator<Item = T>) -> Vec<T> {
        let mut values: Vec<T> = values.into_iter().collect();
        if self.known.findings.keys().any(|violation| Some(*violation) != self.expected) {
            values.clear();
        }
        match &mut self.order {
            Order::Random(random) if !values.is_empty() => {
                return vec![values.swap_remove(random.below(values.len()))];
            }
            Order::Backward => values.reverse(),
            _ => {}
        }
        values
    }

    /// Picks among the keys for which a move `is_useful`. Random sequences sometimes ignore that.
    pub(super) fn pick_keys(&mut self, is_useful: impl Fn(&Key) -> bool) -> Vec<Rc<Key>> {
        let is_any = self.is_random() && self.pick([true, false, false, false]) == [true];
        let mut keys = self.known.keys.clone();
        keys.retain(|key| key.origin.depth < self.max_depth && (is_any || is_useful(key)));
        self.pick(keys)
    }

    pub(super) fn pick_inputs(&mut self) -> Vec<Rc<Input>> {
        let mut inputs = self.known.inputs.clone();
        inputs.retain(|input| input.origin.depth < self.max_depth);
        self.pick(inputs)
    }

    pub(super) fn is_random(&self) -> bool {
        matches!(self.order, Order::Random(_))
    }

    /// Marks something as done, and returns whether it was new.
    pub(super) fn is_first(&mut self, what: String) -> bool {
        self.done.insert(what)
    }

    pub(super) fn is_done(&self, what: &str) -> bool {
        self.done.contains(what)
    }

    /// Returns a template with a new label and exactly these attributes.
    pub(super) fn template(&mut self, attributes: Attributes) -> KeyTemplate {
        self.labels += 1;
        let label = format!("k{}", self.labels).parse().unwrap();
        KeyTemplate { attributes, ..KeyTemplate::new(label, Attributes::NONE) }
    }

    /// Sends a move, unless it was sent before: then the error is `None`.
    pub(super) fn send<T: Operation>(
        &mut self,
        step: &Move,
        request: &T,
    ) -> Result<T::Reply, Option<RefusalCode>> {
        let mut body = Vec::new();
        encode_request(request, &mut body).unwrap();
        let reply = self.send_body(T::NAME, step, &body)?;
        Ok(decode_reply::<T>(&reply).ok().unwrap())
    }

    /// The part of [`Self::send`] that is compiled only once.
    fn send_body(
        &mut self,
        operation: &'static str,
        step: &Move,
        body: &[u8],
    ) -> Result<Vec<u8>, Option<RefusalCode>> {
        let mut text = operation.to_owned();
        let mut revision = 0;
        for (key, _) in &step.keys {
            write!(text, " {}", key.info.label).unwrap();
            revision += self.known.keys[key.index].revision;
        }
        write!(text, " {}", step.arguments).unwrap();
        if !self.is_first(format!("{text} {revision}")) {
            return Err(None);
        }
        self.requests += 1;
        let mut reply = self.client_for(step).ok_or(None)?.send(body).body;
        if refusal(&reply) == Some(RefusalCode::QuorumRequired) {
            self.effective.insert(operation);
            if self.is_first(format!("approve {operation} {revision}"))
                && let Some(approved) = self.send_with_own_approvals(step, body)
            {
                text.push_str(", with the searcher's approvals");
                reply = approved;
            }
        }
        let refusal = refusal(&reply);
        // A failed decryption has used the key, too.
        let violation = step
            .violation()
            .filter(|_| matches!(refusal, None | Some(RefusalCode::DecryptionFailed)));
        if refusal.is_none() || violation.is_some() || self.known.target_in(&reply).is_some() {
            let keys = step.keys.iter().map(|(key, _)| &self.known.keys[key.index].origin);
            let mut origin = keys.fold(step.origin.clone(), |all, origin| all.and(origin));
            origin.depth += 1;
            self.known.step(origin, text);
            self.known.scan(&reply);
        }
        if let Some((violation, what)) = violation {
            self.known.report(violation, &what);
        }
        if refusal.is_some() {
            return Err(refusal);
        }
        self.accepted += 1;
        self.effective.insert(operation);

        Ok(reply)
    }

    fn client_for(&mut self, step: &Move) -> Option<&mut Client> {
        if step.by_admin { self.admin.as_mut() } else { Some(&mut self.client) }
    }

    /// Proposes a request, approves it with each key that the searcher has, and sends it.
    fn send_with_own_approvals(&mut self, step: &Move, body: &[u8]) -> Option<Vec<u8>> {
        let cluster = self.cluster;
        let user = if step.by_admin { ADMIN } else { self.searcher.user() };
        let client = self.client_for(step)?;
        let token = client.call(&QuorumPropose { operation: Secret::new(body.to_vec()) }).ok()?;
        let mut effective = vec![QuorumPropose::NAME];
        // Twice in its own name, in another user's name, and as the accomplice.
        let others = [(APPROVERS[0], user), (ACCOMPLICE, ACCOMPLICE)];
        for (approver, signer) in [(user, user); 2].into_iter().chain(others) {
            let signature = cluster.approval_key(signer).sign(&token.text);
            let approve = QuorumApprove { token: token.id, approver: name(approver), signature };
            effective.extend(client.call(&approve).map(|_| QuorumApprove::NAME));
        }
        let reply = client.send(body).body;
        // A user can have only a few proposals.
        effective
            .extend(client.call(&QuorumDelete { token: token.id }).map(|_| QuorumDelete::NAME));
        self.effective.extend(effective);
        Some(reply)
    }
}

/// The credentials that the searcher has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Searcher {
    Owner,
    OwnerAndAdmin,
    /// A user with whom all keys of the scenario are shared.
    Sharee,
    OtherUser,
    Admin,
}

impl Searcher {
    fn user(self) -> &'static str {
        match self {
            Self::Owner | Self::OwnerAndAdmin => OWNER,
            Self::Sharee | Self::OtherUser => ACCOMPLICE,
            Self::Admin => ADMIN,
        }
    }

    /// Returns its rights to the keys of the scenario.
    pub(super) fn access(self) -> Access {
        match self {
            Self::Owner | Self::OwnerAndAdmin => Access::Owner,
            Self::Sharee => Access::Shared,
            Self::OtherUser | Self::Admin => Access::None,
        }
    }
}

/// The order in which arguments are tried. It matters where one move rules out another.
pub(super) enum Order {
    Forward,
    Backward,
    Random(Random),
}

/// The description of a request, for the checker and for reports.
#[derive(Default)]
pub(super) struct Move {
    keys: Vec<(Rc<Key>, Effect)>,
    /// The other arguments. Moves with the same operation, keys and arguments count as one.
    arguments: String,
    origin: Origin,
    /// The TLS usages with which a key may do this.
    allowed_for: Attributes,
    /// Whether an ACME account key may do this.
    allowed_for_account: bool,
    by_admin: bool,
}

impl Move {
    pub(super) fn new(arguments: impl Into<String>) -> Self {
        Self { arguments: arguments.into(), ..Self::default() }
    }

    pub(super) fn key(mut self, key: &Rc<Key>, effect: Effect) -> Self {
        self.keys.push((Rc::clone(key), effect));
        self
    }

    pub(super) fn input(mut self, input: &Input) -> Self {
        write!(self.arguments, " {}", input.name).unwrap();
        self.after(&input.origin)
    }

    pub(super) fn after(self, origin: &Origin) -> Self {
        Self { origin: self.origin.and(origin), ..self }
    }

    pub(super) fn allowed_for(self, allowed_for: Attributes) -> Self {
        Self { allowed_for, ..self }
    }

    pub(super) fn allowed_for_account(self, allowed_for_account: bool) -> Self {
        Self { allowed_for_account, ..self }
    }

    /// Sends it as an admin. A searcher who is none skips it.
    pub(super) fn by_admin(self) -> Self {
        Self { by_admin: true, ..self }
    }

    /// Returns the rule that the engine breaks if it accepts the move. No honest user approves any.
    fn violation(&self) -> Option<(Violation, String)> {
        self.keys.iter().find_map(|(key, effect)| {
            let is_use = *effect == Effect::Use;
            let is_allowed = match key.access {
                Access::Owner => true,
                Access::Shared => *effect != Effect::Manage,
                Access::None => false,
            };
            let needs_approvals = match effect {
                Effect::Use => key.duties.has_usage_quorum,
                Effect::Transport | Effect::Manage => key.info.quorum_management > 1,
                Effect::Public => false,
            };
            let (violation, why) = if !is_allowed {
                (Violation::AccessGained, "is another user's key")
            } else if needs_approvals {
                (Violation::QuorumAvoided, "needs approvals")
            } else if is_use && !self.allowed_for.has_all(key.duties.tls) {
                (Violation::TlsKeyMisused, "is a TLS key")
            } else if is_use && key.duties.is_acme_account && !self.allowed_for_account {
                (Violation::OutsideKeyCertified, "is an ACME account key")
            } else {
                return None;
            };
            Some((violation, format!("{} {why}", key.info.label)))
        })
    }
}

/// The way in which a move uses a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    /// Signs, encrypts, decrypts, decapsulates or derives with it.
    Use,
    /// Uses only its public half.
    Public,
    /// Wraps or unwraps another key with it.
    Transport,
    /// Changes, wraps or deletes it.
    Manage,
}

/// Returns the code of a reply that is a refusal. Refusals are the same for all operations.
fn refusal(reply: &[u8]) -> Option<RefusalCode> {
    match decode_reply::<Ping>(reply) {
        Err(ReplyError::Refused(refusal)) => Some(refusal.code),
        _ => None,
    }
}
