//! The members of the etcd cluster, as one of them lists them.

use serde::Deserialize;

use crate::setup::steps::answers::address::Address;

pub(crate) const CLIENT_PORT: u16 = 2379;
pub(crate) const PEER_PORT: u16 = 2380;

/// The response to `GET /members` on the peer port, which needs no majority.
#[derive(Deserialize)]
pub(crate) struct Members(Vec<Member>);

#[derive(Deserialize)]
pub(crate) struct Member {
    id: u64,
    /// Empty until a member that was added has started.
    #[serde(default)]
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: [PeerUrl; 1],
    #[serde(default, rename = "isLearner")]
    pub(crate) is_learner: bool,
}

#[derive(Deserialize)]
#[serde(try_from = "String")]
struct PeerUrl(Address);

impl Members {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Member> {
        self.0.iter()
    }

    pub(crate) fn find(&self, address: &Address) -> Option<&Member> {
        self.iter().find(|member| member.address() == address)
    }

    /// Returns the addresses of the members that count for a majority, in order.
    pub(crate) fn voters(&self) -> Vec<&Address> {
        let voters = self.iter().filter(|member| !member.is_learner);
        let mut addresses: Vec<_> = voters.map(Member::address).collect();
        addresses.sort();
        addresses
    }

    /// Formats the addresses of the voters.
    pub(crate) fn list(&self) -> String {
        self.voters().iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }
}

impl Member {
    pub(crate) fn address(&self) -> &Address {
        &self.peer_urls[0].0
    }

    /// Returns the id in the form that etcdctl accepts.
    pub(crate) fn id(&self) -> String {
        format!("{:x}", self.id)
    }

    pub(crate) fn has_started(&self) -> bool {
        !self.name.is_empty()
    }
}

impl TryFrom<String> for PeerUrl {
    type Error = &'static str;

    fn try_from(url: String) -> Result<Self, Self::Error> {
        let host = url.strip_prefix("https://").and_then(|rest| rest.rsplit_once(':'));
        match host {
            Some((host, port)) if port.parse() == Ok(PEER_PORT) => host.parse().map(Self),
            _ => Err("a member was not added by hsm setup"),
        }
    }
}

pub(crate) fn url(address: &Address, port: u16) -> String {
    format!("https://{address}:{port}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learners_do_not_vote_and_foreign_members_are_refused() {
        let json = r#"[
            {"id":18446744073709551615,"peerURLs":["https://[2001:db8::7]:2380"],"name":"b"},
            {"id":10,"peerURLs":["https://new.example:2380"],"isLearner":true},
            {"id":2,"peerURLs":["https://192.0.2.7:2380"],"name":"a","clientURLs":[]}
        ]"#;
        let members: Members = serde_json::from_str(json).unwrap();
        assert_eq!(members.list(), "192.0.2.7, [2001:db8::7]");
        let learner = members.find(&"new.example".parse().unwrap()).unwrap();
        assert!(learner.id() == "a" && !learner.has_started());
        assert!(serde_json::from_str::<Members>(&json.replace("7:2380", "7:2390")).is_err());
    }
}
