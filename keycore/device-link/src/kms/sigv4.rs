//! Signs requests for the path `/` with AWS Signature Version 4.

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::hmac::{self, HMAC_SHA256};
use data_encoding::HEXLOWER;
use http::Method;
use time::OffsetDateTime;
use time::macros::format_description;

use super::credentials::Credentials;

/// Where and when a signature is valid.
pub(super) struct Scope<'a> {
    pub(super) region: &'a str,
    pub(super) service: &'a str,
    pub(super) time: OffsetDateTime,
}

/// Adds the headers that authenticate a request. The existing ones must have lowercase names, and
/// values without surplus spaces.
pub(super) fn sign(
    method: &Method,
    headers: &mut Vec<(&'static str, String)>,
    body: &[u8],
    credentials: &Credentials,
    scope: &Scope<'_>,
) {
    let day = scope.time.format(format_description!("[year][month][day]")).unwrap_or_default();
    let clock =
        scope.time.format(format_description!("[hour][minute][second]")).unwrap_or_default();
    let time = format!("{day}T{clock}Z");
    headers.push(("x-amz-date", time.clone()));
    headers.extend(credentials.token.clone().map(|token| ("x-amz-security-token", token)));
    headers.sort();

    let names = headers.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
    let lines: String = headers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
    let request = format!("{method}\n/\n\n{lines}\n{names}\n{}", sha256_hex(body));
    let steps = [&day, scope.region, scope.service, "aws4_request"];
    let scope = steps.join("/");
    let signed = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", sha256_hex(request.as_bytes()));

    let secret = format!("AWS4{}", credentials.secret_access_key).into_bytes();
    let signature = steps.into_iter().chain([signed.as_str()]).fold(secret, |key, text| {
        hmac::sign(&hmac::Key::new(HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
    });
    let authorization = format!(
        "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={}",
        credentials.access_key_id,
        HEXLOWER.encode(&signature)
    );
    headers.push(("authorization", authorization));
}

fn sha256_hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(digest(&SHA256, bytes).as_ref())
}

#[cfg(test)]
mod tests {
    use time::macros::datetime;

    use super::*;

    /// The example request and credentials of AWS's documentation.
    #[test]
    fn the_signature_matches_the_reference() {
        let credentials = Credentials {
            access_key_id: "AKIDEXAMPLE".into(),
            secret_access_key: "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY".into(),
            token: None,
        };
        let time = datetime!(2015-08-30 12:36 UTC);
        let scope = Scope { region: "us-east-1", service: "service", time };
        let mut headers = vec![("host", "example.amazonaws.com".to_owned())];
        sign(&Method::GET, &mut headers, b"", &credentials, &scope);
        assert_eq!(
            headers.pop().unwrap().1,
            "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/service/aws4_request, \
             SignedHeaders=host;x-amz-date, \
             Signature=5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31"
        );
    }
}
