//! Describes what the client and the upstreams saw of one request, as named text fields.
//!
//! | field | value |
//! |---|---|
//! | `outcome` | the status or `failed`, then the applications that got the request: `200 a` |
//! | `header.NAME`, `body` | the response; the values of one header are joined by ` & ` |
//! | `upstream.…` | the request: `method`, `target`, `version`, `header.NAME`, `body` |
//! | `auth.…` | the same for the authentication service |
//!
//! The proxy's port is written as `PORT`, the date as `NOW`, and the address of an echo server as
//! its name.

use std::collections::BTreeMap;
use std::fmt;
use std::io::Read;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use flate2::read::GzDecoder;
use regex::bytes::{Regex, RegexBuilder};
use serde::Deserialize;

use super::client::{Client, Request};
use super::echo::{Echo, Role};
use super::message::{Message, text};

/// The value of a field that an observation doesn't have.
pub(crate) const ABSENT: &str = "-";

/// Longer bodies are replaced by their length and hash.
const MAX_BODY_TEXT: usize = 1000;

#[derive(Debug)]
pub(crate) struct Observation {
    pub(crate) fields: BTreeMap<String, String>,
}

impl Observation {
    /// Sends a request. No other may be in flight to `servers`.
    pub(crate) fn new(client: &mut Client, servers: &[Echo], request: &Request) -> Self {
        let mut observation = Self { fields: BTreeMap::new() };
        let response = client.send(request);
        let mut outcome = response.as_ref().map_or("failed", Message::status).to_owned();
        match response {
            Ok(response) => observation.add_message("", &response),
            Err(error) => observation.add("error".into(), &error.to_string()),
        }
        for server in servers {
            for received in server.requests.try_iter() {
                let prefix = match server.role {
                    Role::Application => {
                        outcome += &format!(" {}", server.name);
                        "upstream."
                    }
                    Role::AuthService => "auth.",
                };
                for (name, value) in ["method", "target", "version"].iter().zip(&received.start) {
                    observation.add(format!("{prefix}{name}"), value);
                }
                observation.add_message(prefix, &received);
            }
        }
        observation.add("outcome".into(), &outcome);
        let port = format!(":{}", client.address.port());
        for value in observation.fields.values_mut() {
            *value = value.replace(&port, ":PORT");
            for server in servers {
                *value = value.replace(&server.address.to_string(), &server.name);
            }
        }
        observation
    }

    pub(crate) fn get(&self, field: &str) -> &str {
        self.fields.get(field).map_or(ABSENT, String::as_str)
    }

    fn add_message(&mut self, prefix: &str, message: &Message) {
        for (name, value) in &message.headers {
            let value = if name == "date" { "NOW" } else { value.as_str() };
            self.add(format!("{prefix}header.{name}"), value);
        }
        let mut decoded = Vec::new();
        let is_gzip = message.header("content-encoding") == Some("gzip")
            && GzDecoder::new(&message.body[..]).read_to_end(&mut decoded).is_ok();
        let body = if is_gzip { &decoded } else { &message.body };
        let summary = if body.len() <= MAX_BODY_TEXT {
            text(body)
        } else {
            let hash = HEXLOWER.encode(&digest(&SHA256, body).as_ref()[..8]);
            format!("{} bytes {hash}", body.len())
        };
        self.add(format!("{prefix}body"), &summary);
    }

    fn add(&mut self, field: String, value: &str) {
        let entry = self.fields.entry(field);
        entry.and_modify(|joined| *joined += &format!(" & {value}")).or_insert(value.to_owned());
    }
}

/// A regular expression that must match a whole value.
#[derive(Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Pattern(Regex);

impl Pattern {
    pub(crate) fn matches(&self, value: &str) -> bool {
        self.0.is_match(value.as_bytes())
    }
}

impl TryFrom<String> for Pattern {
    type Error = regex::Error;

    fn try_from(pattern: String) -> Result<Self, Self::Error> {
        RegexBuilder::new(&format!("^(?s:{pattern})$")).unicode(false).build().map(Self)
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.0.as_str())
    }
}
