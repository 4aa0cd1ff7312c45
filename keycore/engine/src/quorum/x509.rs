//! Shows approvers the certificate, request or revocation list that a proposal would sign.
//!
//! The engine decodes the bytes whose hash the proposal contains, so the proposer can't show one
//! thing and sign another. All text from those bytes is quoted.

use core::cmp::Reverse;
use std::net::IpAddr;

use data_encoding::HEXLOWER;
use x509_parser::prelude::{
    ASN1Time, AttributeTypeAndValue, CRLDistributionPoint, DistributionPointName, FromDer,
    GeneralName, ParsedCriAttribute, ParsedExtension, TbsCertList, TbsCertificate,
    X509CertificationRequestInfo, X509Extension, X509Name, oid_registry, oid2abbrev,
};

use crate::approval::revocations::MAX_MESSAGE_LEN;
use crate::crypto::private_key::spki_sha256;

/// Maximum length of a description, in bytes. A user's proposals must fit in one reply.
const MAX_LEN: usize = 6000;

/// Returns the lines that describe a message, or nothing if it is of no known kind. Those of a
/// revocation list include `removals`.
pub(super) fn describe(message: &[u8], removals: &str) -> String {
    if message.len() > MAX_MESSAGE_LEN {
        return String::new();
    }
    let lines =
        certificate(message).or_else(|| request(message)).or_else(|| list(message, removals));
    let mut text = String::new();
    let mut omitted = 0;
    for line in lines.unwrap_or_default() {
        if text.len() + line.len() < MAX_LEN {
            text.extend([&line, "\n"]);
        } else {
            omitted += 1;
        }
    }
    if omitted > 0 {
        text += &format!("NOT SHOWN: {omitted} more lines\n");
    }
    text
}

fn certificate(message: &[u8]) -> Option<Vec<String>> {
    let Ok(([], content)) = TbsCertificate::from_der(message) else { return None };
    let mut lines = vec![
        "signs: certificate".to_owned(),
        format!("serial: {}", HEXLOWER.encode(content.raw_serial())),
        format!("not-before: {}", time(content.validity.not_before)),
        format!("not-after: {}", time(content.validity.not_after)),
        format!("issuer: {:?}", distinguished_name(&content.issuer)),
        format!("subject: {:?}", distinguished_name(&content.subject)),
        format!("public-key-sha256: {}", spki_sha256(content.subject_pki.raw)),
    ];
    lines.extend(content.extensions().iter().map(extension));
    Some(lines)
}

fn request(message: &[u8]) -> Option<Vec<String>> {
    let Ok(([], content)) = X509CertificationRequestInfo::from_der(message) else { return None };
    let mut lines = vec![
        "signs: certificate request".to_owned(),
        format!("subject: {:?}", distinguished_name(&content.subject)),
        format!("public-key-sha256: {}", spki_sha256(content.subject_pki.raw)),
    ];
    for attribute in content.attributes() {
        match attribute.parsed_attribute() {
            ParsedCriAttribute::ExtensionRequest(requested) => {
                lines.extend(requested.extensions.iter().map(extension));
            }
            _ => lines.push(format!(
                "attribute: {} {}",
                attribute.oid,
                HEXLOWER.encode(attribute.value)
            )),
        }
    }
    Some(lines)
}

fn list(message: &[u8], removals: &str) -> Option<Vec<String>> {
    let Ok(([], content)) = TbsCertList::from_der(message) else { return None };
    let mut lines = vec![
        "signs: revocation list".to_owned(),
        removals.to_owned(),
        format!("not-before: {}", time(content.this_update)),
        format!("not-after: {}", content.next_update.map_or_else(|| "never".to_owned(), time)),
        format!("issuer: {:?}", distinguished_name(&content.issuer)),
        format!("entries: {}", content.revoked_certificates.len()),
    ];
    lines.extend(content.extensions().iter().map(extension));
    // If not all fit, the newest are shown.
    let mut entries: Vec<_> = content.revoked_certificates.iter().collect();
    entries.sort_by_key(|entry| Reverse(entry.revocation_date.timestamp()));
    for entry in entries {
        let serial = HEXLOWER.encode(entry.raw_serial());
        let mut parts = vec![format!("revoked: {serial} {}", time(entry.revocation_date))];
        parts.extend(entry.extensions().iter().map(extension));
        lines.push(parts.join(", "));
    }
    Some(lines)
}

fn extension(extension: &X509Extension<'_>) -> String {
    let hex = || HEXLOWER.encode(extension.value);
    let line = match extension.parsed_extension() {
        ParsedExtension::BasicConstraints(basic) => match (basic.ca, basic.path_len_constraint) {
            (false, _) => "ca: no".to_owned(),
            (true, None) => "ca: YES, any path length".to_owned(),
            (true, Some(length)) => format!("ca: YES, path length {length}"),
        },
        ParsedExtension::KeyUsage(usage) => format!("key-usage: {usage}"),
        ParsedExtension::ExtendedKeyUsage(usage) => {
            let known = [
                (usage.any, "any"),
                (usage.server_auth, "serverAuth"),
                (usage.client_auth, "clientAuth"),
                (usage.code_signing, "codeSigning"),
                (usage.email_protection, "emailProtection"),
                (usage.time_stamping, "timeStamping"),
                (usage.ocsp_signing, "OCSPSigning"),
            ];
            let known =
                known.into_iter().filter(|(is_set, _)| *is_set).map(|(_, name)| name.into());
            let all: Vec<String> =
                known.chain(usage.other.iter().map(ToString::to_string)).collect();
            format!("extended-key-usage: {}", all.join(", "))
        }
        ParsedExtension::SubjectAlternativeName(names) => {
            let names: Option<Vec<_>> = names.general_names.iter().map(name).collect();
            format!("names: {}", names.map_or_else(hex, |names| names.join(", ")))
        }
        ParsedExtension::CRLDistributionPoints(points) => {
            let points: Option<Vec<_>> = points.iter().map(distribution_point).collect();
            format!("crl-distribution-points: {}", points.map_or_else(hex, |it| it.join(", ")))
        }
        ParsedExtension::SubjectKeyIdentifier(_) => format!("subject-key-id: {}", hex()),
        ParsedExtension::AuthorityKeyIdentifier(_) => format!("authority-key-id: {}", hex()),
        // Conversion to decimal takes quadratic time.
        ParsedExtension::CRLNumber(number) if number.bits() <= 160 => {
            format!("crl-number: {number}")
        }
        ParsedExtension::ReasonCode(reason) => format!("reason: {reason}"),
        ParsedExtension::InvalidityDate(date) => format!("invalid-since: {}", time(*date)),
        _ => format!("extension: {} {}", extension.oid, hex()),
    };
    if extension.critical { line + " (critical)" } else { line }
}

/// Returns the names of a distribution point, unless it has other fields.
fn distribution_point(point: &CRLDistributionPoint<'_>) -> Option<String> {
    let Some(DistributionPointName::FullName(names)) = &point.distribution_point else {
        return None;
    };
    let names: Vec<_> = names.iter().map(name).collect::<Option<_>>()?;
    (point.reasons.is_none() && point.crl_issuer.is_none()).then(|| names.join(", "))
}

/// Escapes the separators, so that one value can't look like several attributes.
fn distinguished_name(name: &X509Name<'_>) -> String {
    let attribute = |attribute: &AttributeTypeAndValue<'_>| {
        let oid = attribute.attr_type().to_id_string();
        let kind = match oid.as_str() {
            "0.9.2342.19200300.100.1.1" => "UID",
            oid => oid2abbrev(attribute.attr_type(), oid_registry()).unwrap_or(oid),
        };
        let bytes = attribute.as_slice();
        let text = match attribute.attr_value().as_bmpstring() {
            Ok(text) => text.string(),
            Err(_) => str::from_utf8(bytes)
                .map_or_else(|_| format!("#{}", HEXLOWER.encode(bytes)), str::to_owned),
        };
        format!("{kind}={}", text.replace('\\', r"\\").replace(',', r"\,").replace('+', r"\+"))
    };
    let rdns = name.iter_rdn().map(|rdn| rdn.iter().map(attribute).collect::<Vec<_>>().join(" + "));
    rdns.collect::<Vec<_>>().join(", ")
}

fn name(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some(format!("DNS:{name:?}")),
        GeneralName::RFC822Name(name) => Some(format!("email:{name:?}")),
        GeneralName::URI(name) => Some(format!("URI:{name:?}")),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            Some(format!("IP:{}", address.ok()?))
        }
        _ => None,
    }
}

/// Formats a time as in RFC 3339.
fn time(time: ASN1Time) -> String {
    // The encoded time may have an offset from UTC.
    let time = ASN1Time::from_timestamp(time.timestamp()).unwrap_or(time).to_datetime();
    format!("{}T{:02}:{:02}:{:02}Z", time.date(), time.hour(), time.minute(), time.second())
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, CustomExtension, DnType, KeyPair};

    use super::*;

    fn content(change: impl FnOnce(&mut CertificateParams)) -> Vec<u8> {
        let mut params = CertificateParams::new(["a.example".into(), "::1".into()]).unwrap();
        change(&mut params);
        let certificate = params
            .self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap();
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate.der()).unwrap();
        parsed.tbs_certificate.as_ref().to_vec()
    }

    #[test]
    fn content_can_neither_add_a_line_nor_be_omitted_silently() {
        let text = describe(
            &content(|params| {
                params.distinguished_name.push(DnType::CommonName, "a\nca: no\u{202e}");
                let unknown =
                    |length| CustomExtension::from_oid_content(&[1, 2, 3], vec![7; length]);
                params.custom_extensions = vec![unknown(MAX_LEN), unknown(2)];
            }),
            "",
        );
        for line in [
            r#"subject: "CN=a\nca: no\u{202e}""#,
            r#"names: DNS:"a.example", IP:::1"#,
            "extension: 1.2.3 0707",
            "NOT SHOWN: 1 more lines",
        ] {
            assert!(text.lines().any(|shown| shown == line), "{line}: {text}");
        }
    }

    #[test]
    fn changed_bytes_cause_no_panic() {
        let valid = content(|_| {});
        assert_eq!(describe(&[&valid[..], &[0]].concat(), ""), "");
        for bit in 0..8 * valid.len() {
            let mut changed = valid.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(describe(&changed, "").chars().all(|c| c == '\n' || !c.is_control()));
        }
    }
}
