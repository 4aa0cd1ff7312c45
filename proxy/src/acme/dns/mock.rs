//! A name server on loopback, for tests.

use simple_dns::rdata::{CNAME, RData, SOA, TXT};
use simple_dns::{CLASS, Name, Packet, QTYPE, ResourceRecord};
use tokio::net::UdpSocket;

use crate::config::NameServer;

/// A record in a response.
pub(in crate::acme) enum MockRecord {
    /// A CNAME record of the queried name.
    Alias(&'static str),
    /// A TXT record of the queried name.
    Text(String),
    /// The SOA record of this zone, in the authority section.
    Zone(&'static str),
}

/// Starts a server that responds with what `answer` returns for a name and a type.
pub(in crate::acme) async fn start(
    mut answer: impl FnMut(&str, QTYPE) -> Vec<MockRecord> + Send + 'static,
) -> NameServer {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
            let Ok(query) = Packet::parse(&buffer[..length]) else { continue };
            let Some(question) = query.questions.first().cloned() else { continue };
            let records = answer(&question.qname.to_string(), question.qtype);
            let mut reply = query.into_reply();
            for record in &records {
                let owner = question.qname.clone();
                let (section, owner, data) = match record {
                    MockRecord::Alias(target) => {
                        let data = RData::CNAME(CNAME(Name::new_unchecked(target)));
                        (&mut reply.answers, owner, data)
                    }
                    MockRecord::Text(text) => {
                        (&mut reply.answers, owner, RData::TXT(TXT::try_from(&**text).unwrap()))
                    }
                    MockRecord::Zone(zone) => {
                        (&mut reply.name_servers, Name::new_unchecked(zone), soa(zone))
                    }
                };
                section.push(ResourceRecord::new(owner, CLASS::IN, 1, data));
            }
            socket.send_to(&reply.build_bytes_vec().unwrap(), client).await.unwrap();
        }
    });
    address.to_string().parse().unwrap()
}

fn soa(zone: &str) -> RData<'_> {
    let mname = Name::new_unchecked(zone);
    let rname = mname.clone();
    RData::SOA(SOA { mname, rname, serial: 1, refresh: 1, retry: 1, expire: 1, minimum: 1 })
}
