//! Changes a record by a dynamic update (RFC 2136), which an engine signs (TSIG, RFC 8945).
//!
//! The response's own signature is not verified. A forged one gains nothing, because the record is
//! then looked for on every name server.

use std::sync::Arc;

use hsm_certs::DnsName;
use simple_dns::rdata::{RData, TXT};
use simple_dns::{CLASS, Name, OPCODE, ResourceRecord, TYPE};

use super::query::{HEADER, Server, question};
use super::{Action, Record};
use crate::acme::error::Failure;
use crate::acme::on_blocking_thread;
use crate::unix_time;

/// How long resolvers may keep the record, in seconds.
const TTL: u32 = 60;

/// How far the two clocks may differ, in seconds (RFC 8945, section 10).
const FUDGE: u16 = 300;

const TYPE_TSIG: [u8; 2] = [0, 250];
const CLASS_ANY_AND_NO_TTL: [u8; 6] = [0, 255, 0, 0, 0, 0];
const NO_ERROR_AND_NO_OTHER_DATA: [u8; 4] = [0; 4];

pub(super) async fn send(record: &Record, action: Action) -> Result<(), Failure> {
    let zone = record.resolvers.zone(&record.name).await?;
    let server = match (&record.settings.dns_server, &zone.primary) {
        (Some(named), _) => Server::named(named).await?,
        (None, Some(primary)) => record.resolvers.server(primary).await,
        (None, None) => return Err(Failure::Dns("the zone names no primary server".to_owned())),
    };
    let update =
        unsigned(&zone.name, record, action).map_err(|error| Failure::Dns(error.to_string()))?;
    let reason = match server.exchange(&signed(update, record).await?).await {
        Ok(response) => match refusal(&response) {
            Some(reason) => reason.to_owned(),
            None => return Ok(()),
        },
        Err(error) => format!("{error}; is acme.dns-server right?"),
    };
    Err(Failure::Dns(format!("{server} did not change {}: {reason}", record.name)))
}

/// Adds or deletes this one value, so that other orders for the same name keep theirs.
fn unsigned(zone: &DnsName, record: &Record, action: Action) -> simple_dns::Result<Vec<u8>> {
    let mut update = question(zone, TYPE::SOA);
    *update.opcode_mut() = OPCODE::Update;
    let (class, ttl) = if action == Action::Add { (CLASS::IN, TTL) } else { (CLASS::NONE, 0) };
    let (name, text) = (Name::new_unchecked(record.name.as_str()), TXT::try_from(&*record.value)?);
    // The section of changes is where a response has its name servers.
    update.name_servers.push(ResourceRecord::new(name, class, ttl, RData::TXT(text)));
    update.build_bytes_vec()
}

/// Appends the TSIG record (RFC 8945, sections 4.2 and 4.3).
async fn signed(mut message: Vec<u8>, record: &Record) -> Result<Vec<u8>, Failure> {
    let missing = || Failure::Dns("acme.dns-tsig-key names no key of the proxy's user".to_owned());
    let (label, name) = record.settings.tsig().ok_or_else(missing)?;
    let algorithm = record.settings.dns_tsig_algorithm;
    let (name, algorithm_name) = (on_the_wire(name.as_str()), on_the_wire(algorithm.name()));
    let now = unix_time::now();
    let facts = [&algorithm_name[..], &now.to_be_bytes()[2..], &FUDGE.to_be_bytes()].concat();
    let covered =
        [&message[..], &name, &CLASS_ANY_AND_NO_TTL, &facts, &NO_ERROR_AND_NO_OTHER_DATA].concat();
    let (keys, label) = (Arc::clone(&record.keys), label.clone());
    let code = move || Ok(keys.authenticate(&label, algorithm.hash(), &covered)?);
    let code = on_blocking_thread(code).await?.ok_or_else(missing)?;
    let data =
        [&facts[..], &with_length(&code), &message[..2], &NO_ERROR_AND_NO_OTHER_DATA].concat();
    // The number of additional records.
    message[HEADER - 1] = 1;
    Ok([&message[..], &name, &TYPE_TSIG, &CLASS_ANY_AND_NO_TTL, &with_length(&data)].concat())
}

fn on_the_wire(name: &str) -> Vec<u8> {
    let labels = name.split('.').chain([""]);
    labels.flat_map(|label| [label.len() as u8].into_iter().chain(label.bytes())).collect()
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u16).to_be_bytes(), bytes].concat()
}

/// Why the server has changed nothing, and what to do.
fn refusal(response: &[u8]) -> Option<&'static str> {
    // A TSIG record ends with its error and its other data, which only BADTIME has.
    Some(match (response[3] & 0x0f, response) {
        (0, _) => return None,
        (9, [.., 0, 16, 0, 0]) => "BADSIG: the server's secret differs from acme.dns-tsig-key",
        (9, [.., 0, 17, 0, 0]) => {
            "BADKEY: it allows this to no key of acme.dns-tsig-name and dns-tsig-algorithm"
        }
        (9, [.., 0, 18, 0, 6, _, _, _, _, _, _]) => "BADTIME: its clock differs from this one",
        (9 | 10, _) => "NOTAUTH: it does not have the zone, or the key may not change the name",
        (5, _) => "REFUSED: allow the key to update TXT records of this name",
        (4, _) => "NOTIMP: it does not accept updates; set acme.dns-server to the zone's primary",
        _ => "it has failed; see its log",
    })
}
