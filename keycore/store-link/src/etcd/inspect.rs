//! Checks whether etcd is set up for a cluster, and accepts this machine's writes.

use keycore_link::{CLUSTER_RECORD, Revision};
use prost::Message;

use super::channel::{CallError, Rpc};
use super::messages::{RangeRequest, RangeResponse, StatusResponse, Transaction};
use super::{BULK_TIMEOUT, CALL_TIMEOUT, Etcd, identity};
use crate::credentials::Tls;
use crate::shared::{Inspect, Inspection, REPAIR_ADVICE, SharedStore, Unreachable};

/// An etcd that still has a revision this far back is not compacting. Three idle machines write
/// that many revisions in half a day.
const MAX_RETAINED_REVISIONS: u64 = 150_000;

impl Inspect for Etcd {
    const NAME: &str = "etcd";

    async fn inspect(&self) -> Inspection {
        let mut inspection = Inspection::default();
        self.control.resolve_names().await;
        // Each failure lengthens the timeouts.
        let mut result = self.look().await;
        for _ in 0..3 {
            if result.is_err() && self.control.timeouts().can_grow() {
                result = self.look().await;
            }
        }
        match result {
            Ok(result) => inspection.poll = Some(result),
            Err(error) => {
                inspection.problems.push(format!("etcd does not answer: {error}"));
                return inspection;
            }
        }
        self.inspect_endpoints(&mut inspection).await;
        inspection.problems.extend(self.check_limits().await.err().map(|error| error.to_string()));
        inspection.problems.extend(self.try_write().await.err().map(|Unreachable(reason)| reason));
        self.inspect_size(&mut inspection).await;
        inspection.notes.extend(self.control.tls().and_then(Tls::old_key_note));
        inspection
    }

    async fn expiry_warnings(&self) -> Vec<String> {
        match self.control.tls() {
            Some(tls) => tls.warnings().await,
            None => Vec::new(),
        }
    }

    async fn member_warnings(&self) -> Vec<String> {
        let probes = identity::probe(&self.control, &self.keys.head, CALL_TIMEOUT, true).await;
        probes.iter().filter_map(|probe| self.member_warning(probe)).collect()
    }

    async fn try_connect(&self) -> Result<(), Unreachable> {
        let range = RangeRequest::from_key(&self.keys.head).encode_to_vec();
        let channel = self.control.with_new_connection();
        Ok(channel.call(Rpc::Range, &range, CALL_TIMEOUT).await.map(drop)?)
    }
}

impl Etcd {
    async fn inspect_endpoints(&self, inspection: &mut Inspection) {
        let probes = identity::probe(&self.control, &self.keys.head, CALL_TIMEOUT, true).await;
        let mut members = probes.iter().filter_map(|probe| probe.result.as_ref().ok());
        if members.any(|member| member.cluster_id != self.control.cluster_id()) {
            inspection.problems.push(identity::mismatch(&probes));
        }
        inspection.warnings.extend(probes.iter().filter_map(|probe| {
            Some(format!("{} ({})", self.member_warning(probe)?, probe.result.as_ref().err()?))
        }));
    }

    /// Omits the error, so that the text stays the same during an outage.
    fn member_warning(&self, probe: &identity::Probe) -> Option<String> {
        let problem = match &probe.result {
            Ok(member) if member.cluster_id == self.control.cluster_id() => return None,
            Ok(_) => "belongs to another etcd cluster",
            Err(_) => "does not answer",
        };
        Some(format!(
            "the etcd member {} {problem}, so the next loss may stop the cluster: {REPAIR_ADVICE}",
            probe.endpoint
        ))
    }

    /// Tests write access with a transaction whose condition is always false. etcd checks
    /// permissions and quota before the condition.
    pub(super) async fn try_write(&self) -> Result<(), Unreachable> {
        let key = &self.keys.publication;
        let mut transaction = Transaction::default();
        transaction.if_absent(key);
        transaction.if_value(key, b"-");
        let commit = self.keys.commit(Revision(0));
        let record = self.keys.record(CLUSTER_RECORD.0, CLUSTER_RECORD.1);
        for key in [key, &self.keys.head, &commit, &record, &self.keys.machine(0)] {
            transaction.put(key, b"-");
        }
        Ok(self.transact(transaction).await.map(drop)?)
    }

    async fn inspect_size(&self, inspection: &mut Inspection) {
        // With authentication, newer versions of etcd report the size to root only.
        if let Ok(status) = self.bulk.call(Rpc::Status, &[], BULK_TIMEOUT).await
            && let Ok(status) = StatusResponse::decode(status)
        {
            let mebibytes = status.db_size.div_ceil(1 << 20);
            inspection.notes.push(format!("etcd's database has {mebibytes} MiB"));
        }
        if self.keeps_old_revisions().await == Ok(true) {
            inspection.warnings.push(format!(
                "etcd keeps more than {MAX_RETAINED_REVISIONS} revisions and may fill up: start \
                 each member with --auto-compaction-mode=revision --auto-compaction-retention=10000"
            ));
        }
    }

    async fn keeps_old_revisions(&self) -> Result<bool, CallError> {
        let read = async |revision| {
            let range = RangeRequest { revision, ..RangeRequest::from_key(&self.keys.head) };
            self.bulk.call(Rpc::Range, &range.encode_to_vec(), BULK_TIMEOUT).await
        };
        let current = RangeResponse::decode(read(0).await?)?.header.revision;
        Ok(current > MAX_RETAINED_REVISIONS && read(current - MAX_RETAINED_REVISIONS).await.is_ok())
    }
}
