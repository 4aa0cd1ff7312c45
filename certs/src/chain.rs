//! Sorts certificate chains into the order that servers must send them in.

use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;

use crate::Error;
use crate::x509::{key_identifier, parse};

/// Sorts certificates: the one with the public key `spki` first, and the issuer of each after it
/// (RFC 8446, section 4.4.2). This is needed because some programs write the root before the
/// intermediates, the server's own certificate last, or a certificate twice. Certificates that
/// issued none of the others are left out. If no certificate has this key, the first one stays
/// first.
///
/// # Errors
///
/// [`Error::Unreadable`] if one is not a certificate.
pub fn in_order<T: AsRef<[u8]>>(certificates: &[T], spki: &[u8]) -> Result<Vec<Vec<u8>>, Error> {
    let mut left = Vec::new();
    for der in certificates {
        if !left.iter().any(|(known, _)| *known == der.as_ref()) {
            left.push((der.as_ref(), parse(der.as_ref())?));
        }
    }
    if left.is_empty() {
        return Ok(Vec::new());
    }
    let own =
        left.iter().position(|(_, certificate)| certificate.public_key().raw == spki).unwrap_or(0);
    let mut chain = vec![left.remove(own)];
    let mut at = 0;
    while let Some((_, certificate)) = chain.get(at) {
        let issuers = |(_, other): &(&[u8], X509Certificate<'_>)| {
            other.subject().as_raw() == certificate.issuer().as_raw()
        };
        let (mut above, rest): (Vec<_>, Vec<_>) = left.into_iter().partition(issuers);
        // After a change of keys, a CA has several certificates with one name. Clients try the next
        // one in the chain first.
        above.sort_by_key(|(_, other)| !signed(other, certificate));
        chain.extend(above);
        left = rest;
        at += 1;
    }
    Ok(chain.into_iter().map(|(der, _)| der.to_vec()).collect())
}

/// Whether `ca` may have signed the certificate, judging by the key identifiers.
fn signed(ca: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    let issuers =
        certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(identifier) => {
                identifier.key_identifier.as_ref()
            }
            _ => None,
        });
    issuers.is_none_or(|identifier| key_identifier(ca).is_none_or(|own| own == identifier.0))
}
