//! Exports records as AWS CloudTrail events.
//!
//! The fields follow "CloudTrail record contents" in the AWS user guide. AWS-specific fields
//! (`awsRegion`, `recipientAccountId`) are omitted. Data without a CloudTrail field goes into
//! `additionalEventData`.

use data_encoding::HEXLOWER;
use keycore_audit::{Command, Outcome, Peer, Record, RecordedContext};
use keycore_wire::{Operation, RecordEvent};
use serde_json::{Value, json};

use super::record::{command, format_micros, outcome, peer_to_json, subject_to_json};

/// Version of the event format.
const EVENT_VERSION: &str = "1.11";

/// The source of all events that have no context.
const EVENT_SOURCE: &str = "hsm-engine";

/// The maximum nesting depth of a client's parameters. Parsers reject a whole file if one value is
/// nested too deeply.
const MAX_DEPTH: usize = 16;

pub(super) fn event(record: &Record<'_>) -> Value {
    let entry = &record.entry;
    let is_data = entry.command == Command::Data;
    let mut event = json!({
        "eventVersion": EVENT_VERSION,
        "eventID": event_id(record),
        "eventTime": format_micros(entry.time_micros),
        "eventSource": EVENT_SOURCE,
        "eventName": entry.operation,
        "eventType": if entry.command == Command::Engine {
            "HsmServiceEvent"
        } else {
            "HsmApiCall"
        },
        "eventCategory": if is_data { "Data" } else { "Management" },
        "managementEvent": !is_data,
        "userIdentity": identity(record),
        "sourceIPAddress": match entry.peer {
            Some(Peer::Remote { address, .. }) => address.ip().to_string(),
            Some(Peer::Local { .. }) => "unix socket".to_owned(),
            None => "hsm-engine".to_owned(),
        },
        "requestID": format!(
            "{}.{}.{}.{}",
            record.replica, record.boot, entry.connection, entry.time_micros
        ),
        "requestParameters": subject_to_json(&entry.subject),
        "responseElements": Value::Null,
        "additionalEventData": {
            "replica": record.replica,
            "sequence": record.sequence,
            "boot": record.boot,
            "head": HEXLOWER.encode(&record.head.0),
            "timeMicros": entry.time_micros,
            "connection": entry.connection,
            "command": command(entry.command),
            "opcode": format!("{:#04x}", entry.opcode),
            "outcome": outcome(entry.outcome),
            "peer": entry.peer.map(peer_to_json),
        },
    });
    let (context, detail) = entry.context_and_detail();
    match entry.outcome {
        Outcome::Refused(code) => {
            event["errorCode"] = code.name().into();
            event["errorMessage"] = detail.into();
        }
        Outcome::Done if !detail.is_empty() => {
            event["responseElements"] = json!({ "detail": detail });
        }
        Outcome::Begun | Outcome::Done => {}
    }
    if let Some(context) = context {
        add_context(&mut event, record, &context);
    }
    event
}

/// Describes the event in the client's terms, and moves the engine's description to
/// `additionalEventData`. A client can't make the event source look like the engine's.
fn add_context(event: &mut Value, record: &Record<'_>, context: &RecordedContext<'_>) {
    let RecordedContext { said: client, error, whole_sha256: context_sha256 } = *context;
    let entry = &record.entry;
    event["additionalEventData"]["operation"] = entry.operation.into();
    event["additionalEventData"]["subject"] = event["requestParameters"].take();
    event["eventSource"] = match client.service {
        "" => "hsm-client".into(),
        service => format!("{service}.hsm-client").into(),
    };
    if entry.opcode == RecordEvent::OPCODE {
        event["eventType"] = "HsmClientEvent".into();
    }
    if !client.action.is_empty() {
        event["eventName"] = client.action.into();
    }
    if !client.principal.is_empty() {
        event["userIdentity"]["arn"] = client.principal.into();
    }
    if !client.request_id.is_empty() {
        event["requestID"] = client.request_id.into();
    }
    if entry.outcome == Outcome::Done && !error.is_empty() {
        event["errorCode"] = error.into();
    }
    // CloudTrail consumers expect an object or null, which truncated parameters are not.
    match serde_json::from_str(client.parameters) {
        Ok(parameters @ Value::Object(_)) if !is_too_deep(&parameters, MAX_DEPTH) => {
            event["requestParameters"] = parameters;
        }
        _ if client.parameters.is_empty() => {}
        _ => event["additionalEventData"]["parametersText"] = client.parameters.into(),
    }
    if let Some(hash) = context_sha256 {
        event["additionalEventData"]["contextSha256"] = hash.into();
    }
}

fn is_too_deep(value: &Value, levels: usize) -> bool {
    let inner = |value| levels == 0 || is_too_deep(value, levels - 1);
    match value {
        Value::Array(values) => values.iter().any(inner),
        Value::Object(fields) => fields.values().any(inner),
        _ => false,
    }
}

fn identity(record: &Record<'_>) -> Value {
    let session = record.entry.session.map(|session| HEXLOWER.encode(&session.0));
    match &record.entry.user {
        Some(user) => json!({
            "type": "HsmUser",
            "userName": user.name,
            "principalId": user.id.map(|id| id.to_string()),
            "accessKeyId": session,
        }),
        None if record.entry.command == Command::Engine => json!({ "type": "HsmEngine" }),
        None => json!({ "type": "Unknown", "accessKeyId": session }),
    }
}

/// Derives a UUID (RFC 9562, version 8) from the hash chain's head, so a record has the same unique
/// id in every export.
fn event_id(record: &Record<'_>) -> String {
    let mut id = [0; 16];
    id.copy_from_slice(&record.head.0[..16]);
    id[6] = id[6] & 0x0f | 0x80;
    id[8] = id[8] & 0x3f | 0x80;
    let digits = HEXLOWER.encode(&id);
    [&digits[..8], &digits[8..12], &digits[12..16], &digits[16..20], &digits[20..]].join("-")
}
