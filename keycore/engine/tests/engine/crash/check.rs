//! Opens a disk image with the production code, and compares it with the acknowledged state.

use std::collections::BTreeSet;
use std::path::Path;

use keycore_audit::{Outcome, Trust, Verification, VerifyError, verify_past_failures};
use keycore_engine::ResealOutcome;
use keycore_store::{Kind, SqliteStore, Store};
use keycore_wire::{
    ClusterInfo, ClusterState, ListKeys, MAX_PAGE, Sign, SignatureScheme, UserList,
};

use super::history::{
    ADMIN, ClusterModel, Step, audit_operation, client_of, label, replica_of, script,
};
use crate::harness::{Replica, World};

/// The state that must survive a power cut.
#[derive(Debug, Clone)]
pub(super) struct Expected {
    steps: Vec<Step>,
    acknowledged: usize,
    model: ClusterModel,
}

impl Default for Expected {
    fn default() -> Self {
        Self { steps: script(), acknowledged: 0, model: ClusterModel::default() }
    }
}

impl Expected {
    /// Records that a step was acknowledged.
    pub(super) fn acknowledge(&mut self, line: &str) {
        assert_eq!(line, self.acknowledged.to_string());
        self.model = self.model.after(self.steps[self.acknowledged]);
        self.acknowledged += 1;
    }

    /// Returns how many steps were acknowledged.
    pub(super) fn acknowledged(&self) -> usize {
        self.acknowledged
    }

    /// Checks that exactly the acknowledged state is present. The step in progress must have been
    /// applied completely or not at all.
    pub(super) fn check(&self, directory: &Path) {
        // An operator may verify the log before an engine has recovered it. A torn record then is
        // a failure, and a log without acknowledged records may be missing.
        _ = self.verify_audit(directory);
        check_store(directory);
        let replica = World::on_disk(directory, 0);
        let found = observed_state(&replica, self);
        let in_progress = self.steps.get(self.acknowledged).map(|&step| self.model.after(step));
        assert!(
            found == self.model || Some(&found) == in_progress.as_ref(),
            "found {found:?}\nacknowledged {:?}\nin progress {in_progress:?}",
            self.model
        );
        sign_with_every_key(&replica, &found);
        // An interrupted rotation resumes and completes.
        let mut was_interrupted = false;
        while replica.engine.reseal(replica.now()).unwrap() == ResealOutcome::Batch {
            was_interrupted = true;
        }
        if was_interrupted {
            assert_eq!(found, observed_state(&replica, self));
            sign_with_every_key(&replica, &found);
        }
        drop(replica);
        self.check_audit(directory);
    }

    /// Checks that the recovered logs verify.
    fn check_audit(&self, directory: &Path) {
        // On start-up, a replica removes a torn record from its log and saves it separately.
        drop(World::on_disk(directory, 1));
        for log in self.verify_audit(directory).unwrap() {
            assert!(log.failures.is_empty(), "{:?}", log.failures);
        }
    }

    /// Verifies the logs as `hsm audit verify` does, and checks that it reads every acknowledged
    /// management record from its replica's log, in order.
    fn verify_audit(&self, directory: &Path) -> Result<Vec<Verification>, VerifyError> {
        let directory = directory.join("audit");
        let mut done = [Vec::new(), Vec::new()];
        let mut collect = |record: &keycore_audit::Record<'_>| {
            let management_operations = self.steps.iter().filter_map(|&step| audit_operation(step));
            if record.entry.outcome == Outcome::Done
                && let Some(name) =
                    management_operations.into_iter().find(|name| *name == record.entry.operation)
            {
                done[usize::from(record.replica)].push(name);
            }
        };
        let logs = verify_past_failures(&directory, Trust::default(), &(0..=1), &mut collect);
        for replica in [0, 1] {
            let steps = self.steps[..self.acknowledged].iter().enumerate();
            let acknowledged: Vec<_> = steps
                .filter(|(index, _)| replica_of(*index) == replica)
                .filter_map(|(_, &step)| audit_operation(step))
                .collect();
            let recorded = &done[usize::from(replica)];
            assert!(
                recorded.starts_with(&acknowledged),
                "replica {replica} recorded {recorded:?}, acknowledged {acknowledged:?}"
            );
        }
        logs
    }
}

/// Checks that counts, revision and records of every kind agree with one another.
fn check_store(directory: &Path) {
    let mut store = SqliteStore::open(&directory.join("store.db")).unwrap();
    let revision = store.revision().unwrap();
    for kind in (0..64).map(Kind) {
        let records = store.scan(kind, None, None, usize::from(u16::MAX)).unwrap();
        assert_eq!(store.count(kind, None).unwrap(), records.len() as u64, "{kind:?}");
        assert!(
            records.iter().all(|record| record.version <= revision),
            "{kind:?} has a record newer than the store's revision"
        );
    }
}

/// Returns the state that clients can observe through requests.
fn observed_state(replica: &Replica, expected: &Expected) -> ClusterModel {
    let state = replica.client().call(&ClusterInfo).unwrap().state;
    let mut found = ClusterModel {
        initialized: state != ClusterState::Uninitialized,
        ..ClusterModel::default()
    };
    if state != ClusterState::Active {
        return found;
    }
    let next = expected.steps.get(expected.acknowledged).map(|&step| expected.model.after(step));
    let candidates = [Some(&expected.model), next.as_ref()];
    let admin =
        candidates.into_iter().flatten().find(|model| model.users.contains_key(ADMIN)).unwrap();
    let page =
        client_of(replica, admin, ADMIN).call(&UserList { after: None, limit: MAX_PAGE }).unwrap();
    for info in page.users {
        // Use the first candidate account whose password works.
        let accounts = candidates
            .into_iter()
            .flatten()
            .filter_map(|model| model.users.get_key_value(info.name.as_str()));
        for (&user, account) in accounts {
            let mut client = replica.client();
            if client.login(user, &account.password).is_err() {
                continue;
            }
            let mut account = account.clone();
            if user != ADMIN {
                let page = client.call(&ListKeys { after: None, limit: MAX_PAGE }).unwrap();
                let number = |label: &str| label.strip_prefix("key-").unwrap().parse().unwrap();
                account.keys =
                    page.keys.iter().map(|key| number(key.label.as_str())).collect::<BTreeSet<_>>();
            }
            found.users.insert(user, account);
            break;
        }
        assert!(
            found.users.contains_key(info.name.as_str()),
            "no known password works for {}",
            info.name
        );
    }
    found
}

/// Checks that the public and secret records of every key exist and match.
fn sign_with_every_key(replica: &Replica, found: &ClusterModel) {
    for (user, _) in found.users.iter().filter(|(_, account)| !account.keys.is_empty()) {
        let mut client = client_of(replica, found, user);
        let keys = client.call(&ListKeys { after: None, limit: MAX_PAGE }).unwrap().keys;
        for key in keys {
            let message = label(0);
            let scheme = SignatureScheme::EcdsaP256Sha256;
            client.call(&Sign { key: key.id, scheme, message: message.as_bytes() }).unwrap();
        }
    }
}
