//! AWS Signature Version 4 for requests.

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::hmac::{self, HMAC_SHA256};
use data_encoding::HEXLOWER;
use time::OffsetDateTime;
use time::macros::format_description;

use super::http::HOST;
use crate::Error;

pub(super) struct AccessKey {
    pub(super) id: String,
    pub(super) secret: String,
}

impl AccessKey {
    /// Returns the signed headers of a POST: for KMS if there is a `target`, otherwise for XKS.
    pub(super) fn sign(
        &self,
        path: &str,
        target: Option<&str>,
        body: &str,
    ) -> Result<String, Error> {
        let format = format_description!("[year][month][day]T[hour][minute][second]Z");
        let time = OffsetDateTime::now_utc().format(format)?;
        let mut headers = format!("x-amz-date:{time}\n");
        let (service, content_type, signed_headers) = match target {
            Some(target) => {
                headers.push_str(&format!("x-amz-target:TrentService.{target}\n"));
                ("kms", "x-amz-json-1.1", "host;x-amz-date;x-amz-target")
            }
            None => ("kms-xks-proxy", "json", "host;x-amz-date"),
        };
        let hash = |text: &str| HEXLOWER.encode(digest(&SHA256, text.as_bytes()).as_ref());
        let canonical_request =
            format!("POST\n{path}\n\nhost:{HOST}\n{headers}\n{signed_headers}\n{}", hash(body));
        let scope = format!("{}/us-east-1/{service}/aws4_request", &time[..8]);
        let string_to_sign =
            format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", hash(&canonical_request));
        let initial_key = format!("AWS4{}", self.secret).into_bytes();
        let signature =
            scope.split('/').chain([&*string_to_sign]).fold(initial_key, |key, part| {
                hmac::sign(&hmac::Key::new(HMAC_SHA256, &key), part.as_bytes()).as_ref().to_vec()
            });
        Ok(format!(
            "{}content-type: application/{content_type}\r\nauthorization: AWS4-HMAC-SHA256 \
             Credential={}/{scope}, SignedHeaders={signed_headers}, Signature={}\r\n",
            headers.replace('\n', "\r\n"),
            self.id,
            HEXLOWER.encode(&signature)
        ))
    }
}
