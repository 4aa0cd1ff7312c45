//! DNS queries to resolvers and name servers.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hsm_certs::DnsName;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket, lookup_host};
use tokio::time::timeout;

use crate::acme::error::AcmeError;
use crate::config::NameServer;

/// The timeout for a query over UDP, and for the retry over TCP.
const UDP_TIMEOUT: Duration = Duration::from_secs(2);
const TCP_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum length of a CNAME chain.
pub(super) const MAX_ALIASES: usize = 8;

/// Maximum number of servers per zone, and of addresses per server, that are queried.
const MAX_SERVERS: usize = 16;

/// The length of a message's header, and two bits of its third byte (RFC 1035, section 4.1.1).
pub(super) const HEADER_LEN: usize = 12;
const IS_RESPONSE: u8 = 0x80;
const IS_TRUNCATED: u8 = 0x02;

/// One server with all its addresses.
#[derive(Debug, Clone)]
pub(super) struct Server {
    name: String,
    addresses: Vec<SocketAddr>,
}

/// Recursive resolvers.
#[derive(Debug, Clone)]
pub(super) struct Resolvers(Vec<SocketAddr>);

/// A zone, and the primary server from its SOA record.
pub(super) struct Zone {
    pub(super) name: DnsName,
    pub(super) primary: Option<DnsName>,
}

/// The end of a CNAME chain.
#[derive(Debug)]
pub(super) struct Canonical {
    pub(super) name: DnsName,
    /// The target of a CNAME record that was not followed, because it seems to be a wildcard's.
    pub(super) wildcard_target: Option<DnsName>,
}

impl Resolvers {
    /// Uses the configured resolvers, or the system's if there are none.
    pub(super) async fn new(configured: &[NameServer]) -> Result<Self, AcmeError> {
        let mut addresses = Vec::new();
        for server_name in configured {
            addresses.extend(Server::resolve(server_name).await?.addresses);
        }
        if configured.is_empty() {
            let text =
                keycore_files::read_to_string("/etc/resolv.conf", keycore_files::MAX_STATE_FILE);
            addresses = parse_resolv_conf(&text.unwrap_or_default());
        }
        Ok(Self(addresses))
    }

    /// Whether `server` is one of the resolvers.
    pub(super) fn contains(&self, server: &Server) -> bool {
        server.addresses.iter().any(|address| self.0.contains(address))
    }

    /// Follows the CNAME chain from `name`. A wildcard's CNAME record is not followed: it stops
    /// applying once the name has a record of its own.
    pub(super) async fn canonical(&self, mut name: DnsName) -> Result<Canonical, AcmeError> {
        for _ in 0..=MAX_ALIASES {
            let Some(alias) = self.alias(&name).await? else {
                return Ok(Canonical { name, wildcard_target: None });
            };
            let target = alias.parse().ok().filter(|_| !alias.starts_with('*'));
            if self.is_from_wildcard(&name, &alias).await {
                return Ok(Canonical { name, wildcard_target: target });
            }
            let invalid = || format!("{name} has the invalid CNAME target {alias:?}");
            name = target.ok_or_else(|| AcmeError::Dns(invalid()))?;
        }
        Err(AcmeError::Dns(format!("more than {MAX_ALIASES} CNAME records lead to {name}")))
    }

    /// Whether the CNAME record from `name` to `alias` was synthesized from a wildcard.
    async fn is_from_wildcard(&self, name: &DnsName, alias: &str) -> bool {
        let Some(parent) = parent(name) else { return false };
        // A wildcard matches below `name` only if `name` does not exist (RFC 4592, section 2.2.1).
        self.is_wildcard_alias(&parent, alias).await == Some(true)
            && self.is_wildcard_alias(name, alias).await != Some(false)
    }

    /// Whether `*.name` is an alias of `target`; `None` if the lookup fails.
    async fn is_wildcard_alias(&self, name: &DnsName, target: &str) -> Option<bool> {
        let alias = self.alias(&format!("*.{name}").parse().ok()?).await.ok()?;
        Some(alias.is_some_and(|alias| alias.eq_ignore_ascii_case(target)))
    }

    async fn alias(&self, name: &DnsName) -> Result<Option<String>, AcmeError> {
        let alias = |owner: &Name<'_>, data: &RData<'_>| match data {
            RData::CNAME(alias) if name_eq(owner, name) => Some(alias.0.to_string()),
            _ => None,
        };
        Ok(self.query(name, TYPE::CNAME, alias).await?.pop())
    }

    /// Finds the zone that contains `name`. Most resolvers include the zone's SOA record in a
    /// negative response; with the others, and for aliases, the parent names are queried in turn.
    pub(super) async fn zone(&self, name: &DnsName) -> Result<Zone, AcmeError> {
        let zone = |owner: &Name<'_>, data: &RData<'_>| {
            let RData::SOA(soa) = data else { return None };
            let zone: DnsName = owner.to_string().parse().ok()?;
            let is_ancestor = format!(".{name}").ends_with(&format!(".{zone}"));
            is_ancestor.then(|| Zone { name: zone, primary: soa.mname.to_string().parse().ok() })
        };
        let mut next = Some(name.clone());
        while let Some(candidate) = next {
            // The SOA record that follows a CNAME record is that of the target's zone.
            let records = self.query(&candidate, TYPE::SOA, |owner, data| {
                Some((matches!(data, RData::CNAME(_)), zone(owner, data)))
            });
            let records = records.await?;
            if !records.iter().any(|(is_alias, _)| *is_alias)
                && let Some(zone) = records.into_iter().find_map(|(_, zone)| zone)
            {
                return Ok(zone);
            }
            next = parent(&candidate);
        }
        Err(AcmeError::Dns(format!("the resolver knows no zone for {name}")))
    }

    pub(super) async fn name_servers(&self, zone: &DnsName) -> Result<Vec<Server>, AcmeError> {
        let host = |owner: &Name<'_>, data: &RData<'_>| match data {
            RData::NS(host) if name_eq(owner, zone) => host.0.to_string().parse::<DnsName>().ok(),
            _ => None,
        };
        let mut hosts = self.query(zone, TYPE::NS, host).await?;
        hosts.sort();
        hosts.dedup();
        let mut servers = Vec::new();
        for host in hosts.iter().take(MAX_SERVERS) {
            servers.push(self.server(host).await);
        }
        if servers.is_empty() {
            return Err(AcmeError::Dns(format!("{zone} has no NS record: set dns-name-servers")));
        }
        Ok(servers)
    }

    pub(super) async fn server(&self, host: &DnsName) -> Server {
        let address = |_: &Name<'_>, data: &RData<'_>| match data {
            RData::A(a) => Some(SocketAddr::from((Ipv4Addr::from(a.address), 53))),
            RData::AAAA(a) => Some(SocketAddr::from((Ipv6Addr::from(a.address), 53))),
            _ => None,
        };
        let mut addresses = self.query(host, TYPE::A, address).await.unwrap_or_default();
        addresses.extend(self.query(host, TYPE::AAAA, address).await.unwrap_or_default());
        addresses.truncate(MAX_SERVERS);
        Server { name: host.to_string(), addresses }
    }

    /// Queries the resolvers in turn, and maps the records of the first response with `extract`.
    pub(super) async fn query<T>(
        &self,
        name: &DnsName,
        kind: TYPE,
        extract: impl Fn(&Name<'_>, &RData<'_>) -> Option<T>,
    ) -> Result<Vec<T>, AcmeError> {
        let mut reason = "/etc/resolv.conf lists no name server".to_owned();
        for resolver in &self.0 {
            match query(*resolver, name, kind, &extract).await {
                Ok(records) => return Ok(records),
                Err(error) => reason = format!("{resolver}: {error}"),
            }
        }
        Err(AcmeError::Dns(format!(
            "no resolver (acme.dns-resolvers) answers for {name}: {reason}"
        )))
    }
}

impl Server {
    pub(super) async fn resolve(server_name: &NameServer) -> Result<Self, AcmeError> {
        let name = server_name.to_string();
        match lookup_host((server_name.host(), server_name.port())).await {
            Ok(addresses) => Ok(Self { addresses: addresses.collect(), name }),
            Err(error) => Err(AcmeError::Dns(format!("{name} has no address: {error}"))),
        }
    }

    /// Whether the server has the TXT record at every address that responds. Unreachable addresses
    /// are ignored, because this machine may lack IPv6.
    pub(super) async fn has_txt(&self, name: &DnsName, value: &str) -> io::Result<bool> {
        let matching_txt = |owner: &Name<'_>, data: &RData<'_>| match data {
            RData::TXT(text) if name_eq(owner, name) => {
                String::try_from(text.clone()).ok().filter(|text| text == value)
            }
            _ => None,
        };
        let mut outcome = Err(io::Error::other("it has no address"));
        for address in &self.addresses {
            match query(*address, name, TYPE::TXT, &matching_txt).await {
                Ok(records) if records.is_empty() => return Ok(false),
                Ok(_) => outcome = Ok(true),
                Err(error) => outcome = outcome.or(Err(error)),
            }
        }
        outcome
    }

    /// Sends a message to each address in turn, until one responds.
    pub(super) async fn exchange(&self, message: &[u8]) -> io::Result<Vec<u8>> {
        let mut outcome = Err(io::Error::other("it has no address"));
        for address in &self.addresses {
            outcome = exchange(*address, message).await;
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

pub(super) fn parent(name: &DnsName) -> Option<DnsName> {
    name.as_str().split_once('.')?.1.parse().ok()
}

fn parse_resolv_conf(text: &str) -> Vec<SocketAddr> {
    let address = |line: &str| {
        let word = line.strip_prefix("nameserver")?.split_whitespace().next()?;
        Some((word.parse::<IpAddr>().ok()?, 53).into())
    };
    text.lines().filter_map(address).collect()
}

pub(super) fn name_eq(owner: &Name<'_>, name: &DnsName) -> bool {
    owner.to_string().eq_ignore_ascii_case(name.as_str())
}

/// Builds a message with one question and an unpredictable ID.
pub(super) fn question(name: &DnsName, kind: TYPE) -> Packet<'_> {
    let mut id = [0; 2];
    // AWS-LC aborts the process rather than fail here.
    let _ = aws_lc_rs::rand::fill(&mut id);
    let mut packet = Packet::new_query(u16::from_be_bytes(id));
    let name = Name::new_unchecked(name.as_str());
    packet.questions.push(Question::new(name, kind.into(), CLASS::IN.into(), false));
    packet
}

async fn query<T>(
    server: SocketAddr,
    name: &DnsName,
    kind: TYPE,
    extract: &impl Fn(&Name<'_>, &RData<'_>) -> Option<T>,
) -> io::Result<Vec<T>> {
    let mut packet = question(name, kind);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    let response = exchange(server, &packet.build_bytes_vec().map_err(io::Error::other)?).await?;
    let response = Packet::parse(&response).map_err(io::Error::other)?;
    if !matches!(response.rcode(), RCODE::NoError | RCODE::NameError) {
        return Err(io::Error::other(format!("{:?}", response.rcode())));
    }
    let records = response.answers.iter().chain(&response.name_servers);
    Ok(records.filter_map(|record| extract(&record.name, &record.rdata)).collect())
}

/// Sends a message and returns the response, which has at least a full header. Falls back to TCP if
/// UDP fails or the response is truncated.
async fn exchange(server: SocketAddr, message: &[u8]) -> io::Result<Vec<u8>> {
    let is_response = |response: &[u8]| {
        response.len() >= HEADER_LEN
            && response[..2] == message[..2]
            && response[2] & IS_RESPONSE != 0
    };
    let by_udp = async {
        let any: IpAddr = if server.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let socket = UdpSocket::bind((any, 0)).await?;
        let mut buffer = vec![0; 4096];
        socket.connect(server).await?;
        socket.send(message).await?;
        loop {
            let length = socket.recv(&mut buffer).await?;
            if is_response(&buffer[..length]) {
                return io::Result::Ok(buffer[..length].to_vec());
            }
        }
    };
    if let Ok(Ok(response)) = timeout(UDP_TIMEOUT, by_udp).await
        && response[2] & IS_TRUNCATED == 0
    {
        return Ok(response);
    }
    let by_tcp = async {
        let mut stream = TcpStream::connect(server).await?;
        stream.write_all(&[&(message.len() as u16).to_be_bytes(), message].concat()).await?;
        let mut response = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut response).await?;
        if is_response(&response) { Ok(response) } else { Err(io::ErrorKind::InvalidData.into()) }
    };
    timeout(TCP_TIMEOUT, by_tcp).await?
}

#[cfg(test)]
mod tests {
    use simple_dns::ResourceRecord;
    use simple_dns::rdata::CNAME;
    use tokio::net::TcpListener;

    use super::super::mock::{self, MockRecord};
    use super::*;

    /// Starts a TCP-only resolver that answers every name with a CNAME to `alias`, and every
    /// wildcard with a CNAME to `wildcard.example`.
    async fn resolver_with_alias(alias: &'static str) -> Resolvers {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut query = vec![0; stream.read_u16().await.unwrap().into()];
                stream.read_exact(&mut query).await.unwrap();
                let mut reply = Packet::parse(&query).unwrap().into_reply();
                let owner = reply.questions[0].qname.clone();
                let to =
                    if owner.to_string().starts_with('*') { "wildcard.example" } else { alias };
                let data = RData::CNAME(CNAME(Name::new_unchecked(to)));
                reply.answers.push(ResourceRecord::new(owner, CLASS::IN, 1, data));
                let reply = reply.build_bytes_vec().unwrap();
                stream.write_u16(reply.len() as u16).await.unwrap();
                stream.write_all(&reply).await.unwrap();
            }
        });
        Resolvers(vec![address])
    }

    #[tokio::test]
    async fn cname_loops_and_invalid_targets_are_rejected() {
        for (alias, reason) in [
            ("loop.example", "more than 8 CNAME records"),
            ("$(reboot).example", "invalid CNAME target"),
            ("-rf.example", "invalid CNAME target"),
            ("*.example", "invalid CNAME target"),
        ] {
            let resolvers = resolver_with_alias(alias).await;
            let error = resolvers.canonical("a.example".parse().unwrap()).await.unwrap_err();
            assert!(error.to_string().contains(reason), "{alias}: {error}");
        }
    }

    #[tokio::test]
    async fn cname_from_a_wildcard_is_not_followed() {
        let name: DnsName = "_acme-challenge.a.example".parse().unwrap();
        assert_eq!(
            resolver_with_alias("wildcard.example")
                .await
                .canonical(name.clone())
                .await
                .unwrap()
                .name,
            name
        );
    }

    #[tokio::test]
    async fn cname_with_the_same_target_as_the_wildcard_is_followed() {
        let server = mock::start(|name, _| match name {
            "_acme-challenge.a.example" | "*.a.example" => vec![MockRecord::Alias("b.example")],
            _ => Vec::new(),
        });
        let resolvers = Resolvers::new(&[server.await]).await.unwrap();
        let canonical = resolvers.canonical("_acme-challenge.a.example".parse().unwrap()).await;
        assert_eq!(canonical.unwrap().name.as_str(), "b.example");
    }

    #[tokio::test]
    async fn the_zone_of_a_cname_target_is_not_taken_for_the_zone_of_the_name() {
        let server = mock::start(|name, _| match name {
            "sub.ex.test" => vec![MockRecord::Zone("sub.ex.test")],
            _ => vec![MockRecord::Alias("lb.ex.test"), MockRecord::Zone("ex.test")],
        });
        let resolvers = Resolvers::new(&[server.await]).await.unwrap();
        let name = "_acme-challenge.app.sub.ex.test".parse().unwrap();
        assert_eq!(resolvers.zone(&name).await.unwrap().name.as_str(), "sub.ex.test");
    }

    #[test]
    fn resolv_conf_is_parsed() {
        let text =
            "# nameserver 192.0.2.9\nsearch a\nnameserver 192.0.2.1\r\nnameserver\t::1 # x\n";
        let expected = ["192.0.2.1:53", "[::1]:53"].map(|address| address.parse().unwrap());
        assert_eq!(parse_resolv_conf(text), expected);
    }
}
