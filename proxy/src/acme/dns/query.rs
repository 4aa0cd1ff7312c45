//! Questions to resolvers and name servers.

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

use crate::acme::error::Failure;
use crate::config::NameServer;

/// How long an answer may take by UDP, and then by TCP.
const TIMEOUTS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(5));

/// The longest chain of CNAME records that is followed.
const MOST_ALIASES: usize = 8;

/// How many servers of a zone, and addresses of a server, are asked.
const MOST_SERVERS: usize = 16;

/// The length of a message's header, and two bits of its third byte (RFC 1035, section 4.1.1).
pub(super) const HEADER: usize = 12;
const IS_RESPONSE: u8 = 0x80;
const IS_TRUNCATED: u8 = 0x02;

/// One server with all its addresses.
#[derive(Debug, Clone)]
pub(super) struct Server {
    name: String,
    addresses: Vec<SocketAddr>,
}

/// Servers that answer any question.
#[derive(Debug, Clone)]
pub(super) struct Resolvers(Vec<SocketAddr>);

/// A zone, and the server that its SOA record calls its primary.
pub(super) struct Zone {
    pub(super) name: DnsName,
    pub(super) primary: Option<DnsName>,
}

impl Resolvers {
    /// These, or the system's if there are none.
    pub(super) async fn of(configured: &[NameServer]) -> Result<Self, Failure> {
        let mut addresses = Vec::new();
        for named in configured {
            addresses.extend(Server::named(named).await?.addresses);
        }
        if configured.is_empty() {
            let text =
                keycore_files::read_to_string("/etc/resolv.conf", keycore_files::MAX_STATE_FILE);
            addresses = in_resolv_conf(&text.unwrap_or_default());
        }
        Ok(Self(addresses))
    }

    /// The name at the end of the CNAME records that begin at `name`.
    pub(super) async fn canonical(&self, mut name: DnsName) -> Result<DnsName, Failure> {
        for _ in 0..=MOST_ALIASES {
            let Some(alias) = self.alias(&name).await? else { return Ok(name) };
            // A wildcard answers only until the name has a record of its own.
            let wildcard = parent(&name).and_then(|parent| format!("*.{parent}").parse().ok());
            if let Some(wildcard) = wildcard
                && self.alias(&wildcard).await.ok().flatten().as_ref() == Some(&alias)
            {
                return Ok(name);
            }
            let plain = alias.parse().ok().filter(|_| !alias.starts_with('*'));
            name = plain.ok_or_else(|| Failure::Dns(format!("{name} leads to {alias:?}")))?;
        }
        Err(Failure::Dns(format!("more than {MOST_ALIASES} CNAME records lead to {name}")))
    }

    async fn alias(&self, name: &DnsName) -> Result<Option<String>, Failure> {
        let alias = |owner: &Name<'_>, data: &RData<'_>| match data {
            RData::CNAME(alias) if is(owner, name) => Some(alias.0.to_string()),
            _ => None,
        };
        Ok(self.ask(name, TYPE::CNAME, alias).await?.pop())
    }

    /// The zone that `name` is in. Most resolvers send its SOA record with the answer that the name
    /// has none; the others are asked for the names above.
    pub(super) async fn zone(&self, name: &DnsName) -> Result<Zone, Failure> {
        let zone = |owner: &Name<'_>, data: &RData<'_>| {
            let RData::SOA(start) = data else { return None };
            let zone: DnsName = owner.to_string().parse().ok()?;
            let is_above = format!(".{name}").ends_with(&format!(".{zone}"));
            is_above.then(|| Zone { name: zone, primary: start.mname.to_string().parse().ok() })
        };
        let mut next = Some(name.clone());
        while let Some(asked) = next {
            if let Some(found) = self.ask(&asked, TYPE::SOA, zone).await?.pop() {
                return Ok(found);
            }
            next = parent(&asked);
        }
        Err(Failure::Dns(format!("the resolver knows no zone for {name}")))
    }

    pub(super) async fn name_servers(&self, zone: &DnsName) -> Result<Vec<Server>, Failure> {
        let host = |owner: &Name<'_>, data: &RData<'_>| match data {
            RData::NS(host) if is(owner, zone) => host.0.to_string().parse::<DnsName>().ok(),
            _ => None,
        };
        let mut hosts = self.ask(zone, TYPE::NS, host).await?;
        hosts.sort();
        hosts.dedup();
        let mut servers = Vec::new();
        for host in hosts.iter().take(MOST_SERVERS) {
            servers.push(self.server(host).await);
        }
        if servers.is_empty() {
            return Err(Failure::Dns(format!("{zone} has no NS record: set dns-name-servers")));
        }
        Ok(servers)
    }

    pub(super) async fn server(&self, host: &DnsName) -> Server {
        let address = |_: &Name<'_>, data: &RData<'_>| match data {
            RData::A(a) => Some(SocketAddr::from((Ipv4Addr::from(a.address), 53))),
            RData::AAAA(a) => Some(SocketAddr::from((Ipv6Addr::from(a.address), 53))),
            _ => None,
        };
        let mut addresses = self.ask(host, TYPE::A, address).await.unwrap_or_default();
        addresses.extend(self.ask(host, TYPE::AAAA, address).await.unwrap_or_default());
        addresses.truncate(MOST_SERVERS);
        Server { name: host.to_string(), addresses }
    }

    /// What `pick` makes of the records in the first answer of any resolver.
    async fn ask<T>(
        &self,
        name: &DnsName,
        kind: TYPE,
        pick: impl Fn(&Name<'_>, &RData<'_>) -> Option<T>,
    ) -> Result<Vec<T>, Failure> {
        let mut reason = "/etc/resolv.conf names none".to_owned();
        for resolver in &self.0 {
            match ask(*resolver, name, kind, &pick).await {
                Ok(found) => return Ok(found),
                Err(error) => reason = format!("{resolver}: {error}"),
            }
        }
        Err(Failure::Dns(format!("no resolver (acme.dns-resolvers) answers for {name}: {reason}")))
    }
}

impl Server {
    pub(super) async fn named(named: &NameServer) -> Result<Self, Failure> {
        let name = named.to_string();
        match lookup_host((named.host(), named.port())).await {
            Ok(addresses) => Ok(Self { addresses: addresses.collect(), name }),
            Err(error) => Err(Failure::Dns(format!("{name} has no address: {error}"))),
        }
    }

    /// Whether it has the TXT record at each address that answers; this machine may lack IPv6.
    pub(super) async fn has_text(&self, name: &DnsName, value: &str) -> io::Result<bool> {
        let is_it = |owner: &Name<'_>, data: &RData<'_>| match data {
            RData::TXT(text) if is(owner, name) => {
                String::try_from(text.clone()).ok().filter(|text| text == value)
            }
            _ => None,
        };
        let mut outcome = Err(io::Error::other("it has no address"));
        for address in &self.addresses {
            match ask(*address, name, TYPE::TXT, &is_it).await {
                Ok(found) if found.is_empty() => return Ok(false),
                Ok(_) => outcome = Ok(true),
                Err(error) => outcome = outcome.or(Err(error)),
            }
        }
        outcome
    }

    /// Sends a message to one address after the other, until there is a response.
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

fn parent(name: &DnsName) -> Option<DnsName> {
    name.as_str().split_once('.')?.1.parse().ok()
}

fn in_resolv_conf(text: &str) -> Vec<SocketAddr> {
    let address = |line: &str| {
        let word = line.strip_prefix("nameserver")?.split_whitespace().next()?;
        Some((word.parse::<IpAddr>().ok()?, 53).into())
    };
    text.lines().filter_map(address).collect()
}

fn is(owner: &Name<'_>, name: &DnsName) -> bool {
    owner.to_string().eq_ignore_ascii_case(name.as_str())
}

/// A message with one question, and an id that others can't guess.
pub(super) fn question(name: &DnsName, kind: TYPE) -> Packet<'_> {
    let mut id = [0; 2];
    // AWS-LC ends the process rather than fail here.
    let _ = aws_lc_rs::rand::fill(&mut id);
    let mut packet = Packet::new_query(u16::from_be_bytes(id));
    let name = Name::new_unchecked(name.as_str());
    packet.questions.push(Question::new(name, kind.into(), CLASS::IN.into(), false));
    packet
}

async fn ask<T>(
    server: SocketAddr,
    name: &DnsName,
    kind: TYPE,
    pick: &impl Fn(&Name<'_>, &RData<'_>) -> Option<T>,
) -> io::Result<Vec<T>> {
    let mut query = question(name, kind);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    let response = exchange(server, &query.build_bytes_vec().map_err(io::Error::other)?).await?;
    let response = Packet::parse(&response).map_err(io::Error::other)?;
    if !matches!(response.rcode(), RCODE::NoError | RCODE::NameError) {
        return Err(io::Error::other(format!("{:?}", response.rcode())));
    }
    let records = response.answers.iter().chain(&response.name_servers);
    Ok(records.filter_map(|record| pick(&record.name, &record.rdata)).collect())
}

/// Returns a response that has at least a header. TCP is used if UDP brings no whole one.
async fn exchange(server: SocketAddr, message: &[u8]) -> io::Result<Vec<u8>> {
    let answers = |response: &[u8]| {
        response.len() >= HEADER && response[..2] == message[..2] && response[2] & IS_RESPONSE != 0
    };
    let by_udp = async {
        let any: IpAddr = if server.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let (socket, mut buffer) = (UdpSocket::bind((any, 0)).await?, vec![0; 4096]);
        socket.connect(server).await?;
        socket.send(message).await?;
        loop {
            let length = socket.recv(&mut buffer).await?;
            if answers(&buffer[..length]) {
                return io::Result::Ok(buffer[..length].to_vec());
            }
        }
    };
    if let Ok(Ok(response)) = timeout(TIMEOUTS.0, by_udp).await
        && response[2] & IS_TRUNCATED == 0
    {
        return Ok(response);
    }
    let by_tcp = async {
        let mut stream = TcpStream::connect(server).await?;
        stream.write_all(&[&(message.len() as u16).to_be_bytes(), message].concat()).await?;
        let mut response = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut response).await?;
        if answers(&response) { Ok(response) } else { Err(io::ErrorKind::InvalidData.into()) }
    };
    timeout(TIMEOUTS.1, by_tcp).await?
}

#[cfg(test)]
mod tests {
    use simple_dns::ResourceRecord;
    use simple_dns::rdata::CNAME;
    use tokio::net::TcpListener;

    use super::*;

    /// A resolver that has no UDP, and for which every name is an alias; a wildcard is one of
    /// `wildcard.example`.
    async fn leading_to(alias: &'static str) -> Resolvers {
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
    async fn aliases_without_end_or_with_odd_names_are_refused() {
        for (alias, reason) in [
            ("circle.example", "more than 8 CNAME records"),
            ("$(reboot).example", "leads to"),
            ("-rf.example", "leads to"),
            ("*.example", "leads to"),
        ] {
            let resolvers = leading_to(alias).await;
            let error = resolvers.canonical("a.example".parse().unwrap()).await.unwrap_err();
            assert!(error.to_string().contains(reason), "{alias}: {error}");
        }
    }

    #[tokio::test]
    async fn an_alias_that_a_wildcard_makes_is_not_followed() {
        let name: DnsName = "_acme-challenge.a.example".parse().unwrap();
        assert_eq!(
            leading_to("wildcard.example").await.canonical(name.clone()).await.unwrap(),
            name
        );
    }

    #[test]
    fn the_systems_resolvers_are_found() {
        let text =
            "# nameserver 192.0.2.9\nsearch a\nnameserver 192.0.2.1\r\nnameserver\t::1 # x\n";
        let expected = ["192.0.2.1:53", "[::1]:53"].map(|address| address.parse().unwrap());
        assert_eq!(in_resolv_conf(text), expected);
    }
}
