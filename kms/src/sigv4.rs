//! Checks AWS Signature Version 4, for requests without a query.

use aws_lc_rs::digest::{Context, SHA256, digest};
use aws_lc_rs::hmac::{self, HMAC_SHA256};
use data_encoding::HEXLOWER;
use subtle::ConstantTimeEq;
use time::format_description::BorrowedFormatItem;
use time::macros::format_description;
use time::{Duration, OffsetDateTime, PrimitiveDateTime};

use crate::error::{Error, Kind, Result};
use crate::message::Request;

/// How far the time of a signature may be from the gateway's.
const MAX_SKEW: Duration = Duration::minutes(5);

const TIME: &[BorrowedFormatItem<'_>] =
    format_description!("[year][month][day]T[hour][minute][second]Z");

/// A signature whose form, scope and time are right.
pub(crate) struct Signature<'a> {
    pub(crate) access_key: &'a str,
    /// `YYYYMMDD`: today, or around midnight its neighbour.
    pub(crate) day: &'a str,
    /// What the signing key is derived by, after the day.
    scope: [&'a str; 3],
    signed_text: String,
    value: &'a str,
}

impl<'a> Signature<'a> {
    pub(crate) fn read(
        request: &'a Request,
        body: &[u8],
        service: &str,
        now: OffsetDateTime,
    ) -> Result<Self> {
        let [credential, signed_fields, value] = parameters(request)?;
        let (access_key, scope) = credential.split_once('/').unwrap_or_default();
        let [day, region, scoped, end @ "aws4_request"] = *scope.split('/').collect::<Vec<_>>()
        else {
            return Err(incomplete("Credential must be ID/DATE/REGION/SERVICE/aws4_request."));
        };
        if scoped != service {
            return Err(wrong(format!("Credential should be scoped to the service '{service}'.")));
        }
        if request.head.headers.contains_key("x-amz-security-token") {
            let why = "Temporary credentials are not offered: send no X-Amz-Security-Token.";
            return Err(Kind::UnknownClient.because(why));
        }
        let time = request.field("x-amz-date").unwrap_or_default();
        check_time(time, now)?;
        if time.get(..8) != Some(day) {
            return Err(wrong("The date in Credential does not match X-Amz-Date."));
        }
        let hash = request_hash(request, signed_fields, body)?;
        let signed_text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{hash}");
        Ok(Self { access_key, day, scope: [region, scoped, end], signed_text, value })
    }

    /// `day_key` is the HMAC of the day under `AWS4` and the secret.
    pub(crate) fn verify(&self, day_key: &[u8]) -> Result<()> {
        let sign =
            |key: &[u8], text: &str| hmac::sign(&hmac::Key::new(HMAC_SHA256, key), text.as_bytes());
        let [region, service, end] = self.scope;
        let steps = [service, end, &self.signed_text].into_iter();
        let expected = steps.fold(sign(day_key, region), |key, text| sign(key.as_ref(), text));
        let sent = HEXLOWER.decode(self.value.as_bytes()).unwrap_or_default();
        if expected.as_ref().ct_eq(&sent).into() {
            return Ok(());
        }
        Err(wrong(
            "The signature does not match the request. Check the secret access key, and that no \
             proxy changes Host or another signed header.",
        ))
    }
}

fn parameters(request: &Request) -> Result<[&str; 3]> {
    if !request.head.headers.contains_key("authorization") {
        return Err(Kind::NoCredentials.because("The request is not signed."));
    }
    let field = request.field("authorization").unwrap_or_default();
    let parts = field.strip_prefix("AWS4-HMAC-SHA256 ").unwrap_or_default().split(',');
    let find = |name| parts.clone().find_map(|part| part.trim().strip_prefix(name));
    match ["Credential=", "SignedHeaders=", "Signature="].map(find) {
        [Some(credential), Some(fields), Some(value)] if parts.count() == 3 => {
            Ok([credential, fields, value])
        }
        _ => Err(incomplete(
            "Authorization must be AWS4-HMAC-SHA256 with Credential, SignedHeaders and Signature.",
        )),
    }
}

/// SDKs recognize these messages, and then correct their clock by the response's `Date`.
fn check_time(time: &str, now: OffsetDateTime) -> Result<()> {
    let parsed = PrimitiveDateTime::parse(time, TIME).ok().filter(|_| time.len() == 16);
    let signed =
        parsed.ok_or_else(|| incomplete("X-Amz-Date must have the form 20300131T235959Z."))?;
    let (what, than, limit, sign) = match signed.assume_utc() - now {
        skew if skew < -MAX_SKEW => ("expired", "now earlier", now - MAX_SKEW, '-'),
        skew if skew > MAX_SKEW => ("not yet current", "still later", now + MAX_SKEW, '+'),
        _ => return Ok(()),
    };
    let [limit, now] = [limit, now].map(|at| at.format(TIME).unwrap_or_default());
    Err(wrong(format!("Signature {what}: {time} is {than} than {limit} ({now} {sign} 5 min.)")))
}

/// SHA-256 of the canonical request. The paths of both APIs have nothing that would be escaped.
fn request_hash(request: &Request, signed_fields: &str, body: &[u8]) -> Result<String> {
    // A client of HTTP/2 may sign `:authority`, which the proxy in front passes on as `Host`.
    let field_of = |name| if name == ":authority" { "host" } else { name };
    let names = signed_fields.split(';');
    if !names.clone().is_sorted_by(|a, b| a < b) || signed_fields.contains(char::is_uppercase) {
        return Err(incomplete("SignedHeaders must be sorted, lowercase and free of duplicates."));
    }
    // Else a captured DescribeKey could be sent again as ScheduleKeyDeletion.
    let present = request.head.headers.keys().map(http::HeaderName::as_str);
    for needed in present.filter(|name| name.starts_with("x-amz-")).chain(["host"]) {
        if !names.clone().any(|name| field_of(name) == needed) {
            return Err(incomplete(format!("'{needed}' must be among the SignedHeaders.")));
        }
    }
    let mut hash = Context::new(&SHA256);
    let mut add = |parts: &[&str]| parts.iter().for_each(|part| hash.update(part.as_bytes()));
    add(&[request.head.method.as_str(), "\n", request.head.uri.path(), "\n\n"]);
    for name in names {
        let absent = || incomplete(format!("The signed header '{name}' must appear exactly once."));
        let value = request.field(field_of(name)).ok_or_else(absent)?;
        add(&[name, ":", &value.split_ascii_whitespace().collect::<Vec<_>>().join(" "), "\n"]);
    }
    add(&["\n", signed_fields, "\n", &HEXLOWER.encode(digest(&SHA256, body).as_ref())]);
    Ok(HEXLOWER.encode(hash.finish().as_ref()))
}

fn incomplete(message: impl Into<String>) -> Error {
    Kind::IncompleteSignature.because(message)
}

fn wrong(message: impl Into<String>) -> Error {
    Kind::WrongRequestSignature.because(message)
}

#[cfg(test)]
mod tests {
    use time::macros::datetime;

    use super::*;

    #[test]
    fn five_minutes_are_allowed_either_way() {
        let kind = |time| check_time(time, datetime!(2030-01-01 00:01 UTC)).err().map(|e| e.kind);
        assert_eq!(kind("20291231T235600Z"), None);
        assert_eq!(kind("20300101T000600Z"), None);
        assert_eq!(kind("20291231T235559Z"), Some(Kind::WrongRequestSignature));
        assert_eq!(kind("20300101T000601Z"), Some(Kind::WrongRequestSignature));
        assert_eq!(kind("+20300101T000100Z"), Some(Kind::IncompleteSignature));
    }
}
