//! Checks whether etcd is set up for a cluster, and accepts this machine's writes.

use super::channel::{Call, Failure};
use super::messages::{Found, Range, Transaction, database_size};
use super::{Etcd, LONG_PATIENCE, PATIENCE, identity};
use crate::shared::{SharedStore, Survey, Surveyed, Unreachable};

/// An etcd that still has the revision this far back does not compact. Three idle machines write
/// that many in half a day.
const UNCOMPACTED: u64 = 150_000;

impl Surveyed for Etcd {
    const NAME: &str = "etcd";

    async fn survey(&self) -> Survey {
        let mut survey = Survey::default();
        self.quick.resolve_names().await;
        // Each failure lengthens the timeouts.
        let mut look = self.look().await;
        for _ in 0..3 {
            if look.is_err() && self.quick.slowdown().can_grow() {
                look = self.look().await;
            }
        }
        match look {
            Ok(look) => survey.look = Some(look),
            Err(error) => {
                survey.problems.push(format!("etcd does not answer: {error}"));
                return survey;
            }
        }
        self.survey_endpoints(&mut survey).await;
        survey.problems.extend(self.check_limits().await.err().map(|error| error.to_string()));
        survey.problems.extend(self.try_write().await.err().map(|Unreachable(why)| why));
        self.survey_size(&mut survey).await;
        survey
    }

    async fn expiring(&self) -> Vec<String> {
        self.quick.tls().map(crate::credentials::Tls::warnings).unwrap_or_default()
    }
}

impl Etcd {
    async fn survey_endpoints(&self, survey: &mut Survey) {
        let probes = identity::probe(&self.quick, &self.keys.head, PATIENCE, true).await;
        let mut members = probes.iter().filter_map(|probe| probe.result.as_ref().ok());
        if members.any(|member| member.cluster_id != self.quick.cluster_id()) {
            survey.problems.push(identity::mismatch(&probes));
        }
        let failures = probes.iter().filter_map(|probe| probe.result.as_ref().err());
        survey.risks.extend(failures.map(|failure| format!("a member does not answer: {failure}")));
    }

    /// Sends a write whose condition can't hold. etcd checks permissions and space first.
    async fn try_write(&self) -> Result<(), Unreachable> {
        let key = &self.keys.publication;
        let mut transaction = Transaction::default();
        transaction.if_absent(key);
        transaction.if_value(key, b"-");
        transaction.put(key, b"-");
        Ok(self.transact(transaction).await.map(drop)?)
    }

    async fn survey_size(&self, survey: &mut Survey) {
        // With authentication, newer versions of etcd report the size to root only.
        if let Ok(status) = self.bulk.call(Call::Status, &[], LONG_PATIENCE).await
            && let Ok(bytes) = database_size(&status)
        {
            survey.remarks.push(format!("etcd's database has {} MiB", bytes.div_ceil(1 << 20)));
        }
        if self.keeps_old_revisions().await == Ok(true) {
            survey.risks.push(format!(
                "etcd keeps more than {UNCOMPACTED} revisions and may fill up: start each member \
                 with --auto-compaction-mode=revision --auto-compaction-retention=10000"
            ));
        }
    }

    async fn keeps_old_revisions(&self) -> Result<bool, Failure> {
        let read = async |revision| {
            let range = Range { first: &self.keys.head, revision, ..Range::default() };
            self.bulk.call(Call::Range, &range.encode(), LONG_PATIENCE).await
        };
        let current = Found::decode(&read(0).await?)?.revision;
        Ok(current > UNCOMPACTED && read(current - UNCOMPACTED).await.is_ok())
    }
}
