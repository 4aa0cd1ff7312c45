//! The result of an operation, and the envelope in which Vault returns it.

use http::StatusCode;
use serde_json::{Value, json};

use crate::message::{Response, json_bytes, respond};

pub(super) struct Reply {
    pub(super) status: StatusCode,
    pub(super) data: Value,
    pub(super) auth: Value,
    pub(super) warnings: Vec<String>,
    /// Whether the fields of `data` are also at the top level, as for Vault's older `sys` paths.
    pub(super) repeats_data: bool,
}

impl Reply {
    pub(super) const NO_CONTENT: Self = Self::new(StatusCode::NO_CONTENT, Value::Null);

    pub(super) const fn new(status: StatusCode, data: Value) -> Self {
        Self { status, data, auth: Value::Null, warnings: Vec::new(), repeats_data: false }
    }

    pub(super) fn repeating(data: Value) -> Self {
        Self { repeats_data: true, ..data.into() }
    }

    pub(super) fn into_response(self, request_id: &str) -> Response {
        let Self { mut status, data, auth, warnings, repeats_data } = self;
        if status == StatusCode::NO_CONTENT {
            if warnings.is_empty() {
                return respond(status, "application/json", "".into());
            }
            status = StatusCode::OK;
        }
        let mut envelope = json!({
            "request_id": request_id,
            "lease_id": "",
            "renewable": false,
            "lease_duration": 0,
            "wrap_info": null,
            "warnings": (!warnings.is_empty()).then_some(warnings),
        });
        if repeats_data
            && let (Some(top), Some(fields)) = (envelope.as_object_mut(), data.as_object())
        {
            for (name, value) in fields {
                top.entry(name).or_insert_with(|| value.clone());
            }
        }
        // `json!` would copy these.
        envelope["data"] = data;
        envelope["auth"] = auth;
        respond(status, "application/json", json_bytes(&envelope))
    }
}

impl From<Value> for Reply {
    fn from(data: Value) -> Self {
        Self::new(StatusCode::OK, data)
    }
}
