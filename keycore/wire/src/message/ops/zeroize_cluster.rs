//! The `ZeroizeCluster` operation.

use serde::{Deserialize, Serialize};

use crate::ids::ClusterId;
use crate::message::description::{Approved, TextBuilder, describe_without_details};
use crate::message::request::Done;

/// Destroys the cluster: its key, all users, all keys, everything in the store. Requires the admin
/// role.
///
/// All engines discard the cluster and restart uninitialized. The audit logs are kept.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ZeroizeCluster {
    /// The cluster to destroy. An engine of another cluster refuses, so that none is destroyed by
    /// mistake.
    pub cluster: ClusterId,
}

impl Approved for ZeroizeCluster {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        builder
            .line("cluster", self.cluster)
            .line("effect", "the cluster is destroyed for good, with all its users and keys")
    }
}

describe_without_details! {
    ZeroizeCluster => Done;
}
