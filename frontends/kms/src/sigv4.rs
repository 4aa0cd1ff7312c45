//! Verifies AWS Signature Version 4, for requests without a query string.

use std::cell::RefCell;

use aws_lc_rs::digest::{Context, SHA256, digest};
use aws_lc_rs::hmac::{self, HMAC_SHA256};
use data_encoding::HEXLOWER;
use subtle::ConstantTimeEq;
use time::format_description::BorrowedFormatItem;
use time::macros::format_description;
use time::{Duration, OffsetDateTime, PrimitiveDateTime};

use crate::error::{Error, Kind, Result};
use crate::message::Request;

/// The allowed difference between a signature's time and the gateway's clock.
const MAX_SKEW: Duration = Duration::minutes(5);

const TIME_FORMAT: &[BorrowedFormatItem<'_>] =
    format_description!("[year][month][day]T[hour][minute][second]Z");

/// A signature whose syntax, scope and time have been validated, but not yet its value.
pub(crate) struct Signature<'a> {
    pub(crate) access_key: &'a str,
    /// `YYYYMMDD`: today or, around midnight, the adjacent day.
    pub(crate) day: &'a str,
    /// Region, service and terminator: the remaining inputs of the signing key derivation.
    scope: [&'a str; 3],
    string_to_sign: String,
    value: &'a str,
}

impl<'a> Signature<'a> {
    pub(crate) fn parse(
        request: &'a Request,
        body: &[u8],
        service: &str,
        now: OffsetDateTime,
    ) -> Result<Self> {
        let [credential, signed_headers, value] = parameters(request)?;
        let (access_key, scope) = credential.split_once('/').unwrap_or_default();
        let [day, region, scope_service, terminator @ "aws4_request"] =
            *scope.split('/').collect::<Vec<_>>()
        else {
            return Err(incomplete("Credential must be ID/DATE/REGION/SERVICE/aws4_request."));
        };
        if scope_service != service {
            return Err(invalid_signature(format!(
                "Credential should be scoped to the service '{service}'."
            )));
        }
        if request.head.headers.contains_key("x-amz-security-token") {
            let reason = "Temporary credentials are not offered: send no X-Amz-Security-Token.";
            return Err(Kind::UnknownClient.error(reason));
        }
        let time = request.header("x-amz-date").unwrap_or_default();
        check_time(time, now)?;
        if time.get(..8) != Some(day) {
            return Err(invalid_signature("The date in Credential does not match X-Amz-Date."));
        }
        let hash = request_hash(request, signed_headers, body)?;
        let string_to_sign = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{hash}");
        Ok(Self {
            access_key,
            day,
            scope: [region, scope_service, terminator],
            string_to_sign,
            value,
        })
    }

    pub(crate) fn verify(&self, date_key: &DateKey) -> Result<()> {
        let [region, service, _] = self.scope;
        let mut cached = date_key.signing_key.borrow_mut();
        let is_valid = match &*cached {
            Some(key) if key.region == region && key.service == service => self.matches(&key.key),
            _ => {
                let first = hmac::Key::new(HMAC_SHA256, &date_key.bytes);
                let key = self.scope.iter().fold(first, |key, text| {
                    hmac::Key::new(HMAC_SHA256, hmac::sign(&key, text.as_bytes()).as_ref())
                });
                let is_valid = self.matches(&key);
                if is_valid {
                    *cached =
                        Some(SigningKey { region: region.into(), service: service.into(), key });
                }
                is_valid
            }
        };
        if is_valid {
            return Ok(());
        }
        Err(invalid_signature(
            "The signature does not match the request. Check the secret access key, and that no \
             proxy changes Host or another signed header.",
        ))
    }

    fn matches(&self, signing_key: &hmac::Key) -> bool {
        let sent = HEXLOWER.decode(self.value.as_bytes()).unwrap_or_default();
        hmac::sign(signing_key, self.string_to_sign.as_bytes()).as_ref().ct_eq(&sent).into()
    }
}

/// The first key in the derivation chain: the HMAC of the day, keyed with `AWS4` and the secret.
pub(crate) struct DateKey {
    bytes: Vec<u8>,
    /// The end of the chain for the last valid signature. A client rarely changes its scope.
    signing_key: RefCell<Option<SigningKey>>,
}

impl DateKey {
    pub(crate) fn new(bytes: Vec<u8>) -> Self {
        Self { bytes, signing_key: RefCell::default() }
    }
}

struct SigningKey {
    region: String,
    service: String,
    key: hmac::Key,
}

fn parameters(request: &Request) -> Result<[&str; 3]> {
    if !request.head.headers.contains_key("authorization") {
        return Err(Kind::NoCredentials.error("The request is not signed."));
    }
    let authorization = request.header("authorization").unwrap_or_default();
    let parts = authorization.strip_prefix("AWS4-HMAC-SHA256 ").unwrap_or_default().split(',');
    let find = |name| parts.clone().find_map(|part| part.trim().strip_prefix(name));
    match ["Credential=", "SignedHeaders=", "Signature="].map(find) {
        [Some(credential), Some(signed_headers), Some(value)] if parts.count() == 3 => {
            Ok([credential, signed_headers, value])
        }
        _ => Err(incomplete(
            "Authorization must be AWS4-HMAC-SHA256 with Credential, SignedHeaders and Signature.",
        )),
    }
}

/// Checks the clock skew. SDKs match on these messages, and then correct their clock from the
/// response's `Date` header.
fn check_time(time: &str, now: OffsetDateTime) -> Result<()> {
    let parsed = PrimitiveDateTime::parse(time, TIME_FORMAT).ok().filter(|_| time.len() == 16);
    let signed =
        parsed.ok_or_else(|| incomplete("X-Amz-Date must have the form 20300131T235959Z."))?;
    let (problem, relation, limit, sign) = match signed.assume_utc() - now {
        skew if skew < -MAX_SKEW => ("expired", "now earlier", now - MAX_SKEW, '-'),
        skew if skew > MAX_SKEW => ("not yet current", "still later", now + MAX_SKEW, '+'),
        _ => return Ok(()),
    };
    let [limit, now] = [limit, now].map(|instant| instant.format(TIME_FORMAT).unwrap_or_default());
    Err(invalid_signature(format!(
        "Signature {problem}: {time} is {relation} than {limit} ({now} {sign} 5 min.)"
    )))
}

/// Returns the SHA-256 of the canonical request. No path of the KMS or XKS API needs escaping.
fn request_hash(request: &Request, signed_headers: &str, body: &[u8]) -> Result<String> {
    // An HTTP/2 client may sign `:authority`, which the reverse proxy forwards as `Host`.
    let header_name = |name| if name == ":authority" { "host" } else { name };
    let names = signed_headers.split(';');
    if !names.clone().is_sorted_by(|a, b| a < b) || signed_headers.contains(char::is_uppercase) {
        return Err(incomplete("SignedHeaders must be sorted, lowercase and free of duplicates."));
    }
    // Otherwise a captured DescribeKey could be replayed as ScheduleKeyDeletion.
    let present = request.head.headers.keys().map(http::HeaderName::as_str);
    for required in present.filter(|name| name.starts_with("x-amz-")).chain(["host"]) {
        if !names.clone().any(|name| header_name(name) == required) {
            return Err(incomplete(format!("'{required}' must be among the SignedHeaders.")));
        }
    }
    let mut hash = Context::new(&SHA256);
    let mut add = |parts: &[&str]| parts.iter().for_each(|part| hash.update(part.as_bytes()));
    add(&[request.head.method.as_str(), "\n", request.head.uri.path(), "\n\n"]);
    for name in names {
        let absent = || incomplete(format!("The signed header '{name}' must appear exactly once."));
        let value = request.header(header_name(name)).ok_or_else(absent)?;
        add(&[name, ":", &value.split_ascii_whitespace().collect::<Vec<_>>().join(" "), "\n"]);
    }
    add(&["\n", signed_headers, "\n", &HEXLOWER.encode(digest(&SHA256, body).as_ref())]);
    Ok(HEXLOWER.encode(hash.finish().as_ref()))
}

fn incomplete(message: impl Into<String>) -> Error {
    Kind::IncompleteSignature.error(message)
}

fn invalid_signature(message: impl Into<String>) -> Error {
    Kind::WrongRequestSignature.error(message)
}

#[cfg(test)]
mod tests {
    use time::macros::datetime;

    use super::*;

    #[test]
    fn a_signing_key_is_reused_only_for_its_scope() {
        let date_key = DateKey::new(vec![7; 32]);
        let verifies = |signed_for: [&str; 2], [region, service]: [&str; 2]| {
            let texts = signed_for.into_iter().chain(["aws4_request", "request"]);
            let value = texts.fold(vec![7; 32], |key, text| {
                hmac::sign(&hmac::Key::new(HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
            });
            let signature = Signature {
                access_key: "",
                day: "",
                scope: [region, service, "aws4_request"],
                string_to_sign: "request".to_owned(),
                value: &HEXLOWER.encode(&value),
            };
            signature.verify(&date_key).is_ok()
        };
        let scopes = [["a", "kms"], ["a", "sts"], ["b", "kms"]];
        for signed_for in scopes {
            for claimed in scopes {
                assert!(verifies(signed_for, signed_for));
                assert_eq!(verifies(signed_for, claimed), signed_for == claimed);
            }
        }
    }

    #[test]
    fn clock_skew_of_five_minutes_is_allowed() {
        let kind = |time| check_time(time, datetime!(2030-01-01 00:01 UTC)).err().map(|e| e.kind);
        assert_eq!(kind("20291231T235600Z"), None);
        assert_eq!(kind("20300101T000600Z"), None);
        assert_eq!(kind("20291231T235559Z"), Some(Kind::WrongRequestSignature));
        assert_eq!(kind("20300101T000601Z"), Some(Kind::WrongRequestSignature));
        assert_eq!(kind("+20300101T000100Z"), Some(Kind::IncompleteSignature));
    }
}
