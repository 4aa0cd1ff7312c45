//! Shows approvers which entries a revocation list removes.
//!
//! A CA's owner can change its records without approvals. So the engine itself stores the serial
//! numbers of the last list that a key has signed under a quorum.

use std::collections::BTreeSet;

use data_encoding::HEXLOWER;
use keycore_store::{Kind, RecordId};
use keycore_wire::{KeyId, RefusalCode};
use serde::{Deserialize, Serialize};
use x509_parser::oid_registry::OID_X509_EXT_ISSUER;
use x509_parser::prelude::{FromDer, ParsedExtension, ReasonCode, TbsCertList, X509Extension};

use crate::crypto::private_key::sha256;
use crate::denial::Denial;
use crate::store::read::PlainRecord;
use crate::store::records::Content;
use crate::store::transaction::Transaction;

/// Maximum length of a message that is decoded, in bytes. Decoding takes many times that memory.
pub(crate) const MAX_MESSAGE_LEN: usize = 4 << 20;

/// Maximum number of removed entries that a token names.
const MAX_SHOWN: usize = 64;

/// Number of serial numbers in one record.
const PART_LEN: usize = 512;

/// The serial numbers that a list revokes.
#[derive(Clone)]
pub(crate) struct Serials(BTreeSet<Vec<u8>>);

impl Serials {
    /// Returns `None` unless the message is a revocation list.
    pub(crate) fn from_message(message: &[u8]) -> Option<Self> {
        if message.len() > MAX_MESSAGE_LEN {
            return None;
        }
        let Ok(([], list)) = TbsCertList::from_der(message) else { return None };
        // This extension assigns its entry and the following ones to another CA.
        let names_issuer = |it: &X509Extension<'_>| it.oid == OID_X509_EXT_ISSUER;
        let readmits = |it: &X509Extension<'_>| {
            *it.parsed_extension() == ParsedExtension::ReasonCode(ReasonCode::RemoveFromCRL)
        };
        let serials = list
            .revoked_certificates
            .iter()
            .take_while(|entry| !entry.extensions().iter().any(names_issuer))
            .filter(|entry| !entry.extensions().iter().any(readmits))
            .map(|entry| match entry.raw_serial() {
                // RFC 5280 allows 20 bytes. The hash bounds the size of a record.
                serial if serial.len() >= 32 => sha256(serial).to_vec(),
                serial => serial.to_vec(),
            });
        Some(Self(serials.collect()))
    }

    /// Returns the lines of a token that compare this list with the key's last one.
    pub(crate) fn compare(&self, txn: &mut Transaction<'_>, key: KeyId) -> Result<String, Denial> {
        let last = load(txn, key)?;
        if last.is_empty() {
            return Ok("removed-entries: UNKNOWN, no earlier list is recorded".to_owned());
        }
        Ok(self.removals(&last).unwrap_or_else(|| "removed-entries: 0".to_owned()))
    }

    /// Stores this as the key's last list, unless it removes entries that `token` does not show.
    pub(super) fn record(
        &self,
        txn: &mut Transaction<'_>,
        key: KeyId,
        token: &str,
    ) -> Result<(), Denial> {
        let last = load(txn, key)?;
        if self.removals(&last).is_some_and(|lines| !token.contains(&format!("\n{lines}\n"))) {
            let detail = "this list removes revocations that its token does not show; delete the \
                          token, and propose the list again";
            return Err(Denial::new(RefusalCode::QuorumRequired, detail));
        }
        let count = self.0.len().div_ceil(PART_LEN).max(1);
        let mut serials = self.0.iter().cloned();
        for index in 0..count {
            let part = ListPart(serials.by_ref().take(PART_LEN).collect());
            let version = last.get(index).map(|old| old.version);
            txn.put(part_id(key, index), version, &part, Vec::new(), None)?;
        }
        for old in last.iter().skip(count) {
            txn.delete::<ListPart>(old.id, old.version);
        }
        Ok(())
    }

    fn removals(&self, last: &[PlainRecord<ListPart>]) -> Option<String> {
        let earlier = last.iter().flat_map(|part| &part.content.0);
        let removed: Vec<_> = earlier.filter(|serial| !self.0.contains(*serial)).collect();
        let mut lines = vec![format!("removed-entries: {}", removed.len())];
        let shown = removed.iter().take(MAX_SHOWN);
        lines.extend(shown.map(|serial| format!("REMOVED: {}", HEXLOWER.encode(serial))));
        (!removed.is_empty()).then(|| lines.join("\n"))
    }
}

/// Some serial numbers of a key's last list. An empty list has one empty part.
#[derive(Serialize, Deserialize)]
struct ListPart(Vec<Vec<u8>>);

impl Content for ListPart {
    const KIND: Kind = Kind(69);
}

/// In the transaction, deletes the last list of a key.
pub(crate) fn delete(txn: &mut Transaction<'_>, key: KeyId) -> Result<(), Denial> {
    for part in load(txn, key)? {
        txn.delete::<ListPart>(part.id, part.version);
    }
    Ok(())
}

fn load(txn: &mut Transaction<'_>, key: KeyId) -> Result<Vec<PlainRecord<ListPart>>, Denial> {
    let mut parts = Vec::new();
    while let Some(part) = txn.load(part_id(key, parts.len()))? {
        parts.push(part);
    }
    Ok(parts)
}

fn part_id(key: KeyId, index: usize) -> RecordId {
    let hash = sha256(&[&key.0[..], &(index as u64).to_be_bytes()].concat());
    RecordId(core::array::from_fn(|position| hash[position]))
}
