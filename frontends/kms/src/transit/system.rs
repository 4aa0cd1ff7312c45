//! The endpoints outside the mounts that clients call first: health and tokens.

use http::StatusCode;
use serde_json::{Value, json};

use super::reply::Reply;
use super::route::query_parameters;
use crate::authentication::Caller;
use crate::clock;
use crate::cluster::Gateway;
use crate::message::{Request, Response, json_bytes, respond};

/// Clients enable features by Vault's version. This is the first with `export/public-key`.
pub(super) const VERSION: &str = "1.14.0+hsm-kms";

const CLUSTER_NAME: &str = "hsm-kms";

/// Answers the status endpoints, which need no token. The gateway counts as sealed while it can't
/// use any engine.
pub(super) fn status(gateway: &Gateway, request: &Request) -> Option<Response> {
    let endpoint = request.head.uri.path().strip_prefix("/v1/sys/")?;
    if !matches!(request.head.method.as_str(), "GET" | "HEAD") {
        return None;
    }
    let is_sealed = !gateway.has_usable_engine();
    let mut status = StatusCode::OK;
    let body = match endpoint {
        "health" => {
            let (parameter, default) = match is_sealed {
                true => ("sealedcode", StatusCode::SERVICE_UNAVAILABLE),
                false => ("activecode", StatusCode::OK),
            };
            let requested = query_parameters(request).find(|(name, _)| *name == parameter);
            let requested = requested.and_then(|(_, code)| code.parse::<StatusCode>().ok());
            status = requested.filter(|code| !code.is_informational()).unwrap_or(default);
            json!({
                "initialized": true,
                "sealed": is_sealed,
                "standby": false,
                "performance_standby": false,
                "replication_performance_mode": "disabled",
                "replication_dr_mode": "disabled",
                "server_time_utc": clock::now().0 / 1000,
                "version": VERSION,
                "cluster_name": CLUSTER_NAME,
                "cluster_id": cluster_id(gateway),
            })
        }
        "seal-status" => json!({
            "type": "hsm",
            "initialized": true,
            "sealed": is_sealed,
            "t": 0,
            "n": 0,
            "progress": 0,
            "nonce": "",
            "version": VERSION,
            "migration": false,
            "cluster_name": CLUSTER_NAME,
            "cluster_id": cluster_id(gateway),
            "recovery_seal": false,
            "storage_type": "hsm",
        }),
        "init" => json!({ "initialized": true }),
        "leader" => json!({ "ha_enabled": false }),
        _ => return None,
    };
    Some(respond(status, "application/json", json_bytes(&body)))
}

/// Implements `lookup-self`. `vault login` stores the token that the response contains.
pub(super) fn look_up_token(caller: &Caller, token: &str) -> Reply {
    let access_key = caller.access_key();
    Reply::from(json!({
        "id": token,
        "accessor": access_key.id,
        "display_name": access_key.principal,
        "entity_id": "",
        "policies": [access_key.principal],
        "meta": null,
        "path": "auth/token/create",
        "orphan": true,
        "num_uses": 0,
        "creation_time": access_key.created_at.0 / 1000,
        "issue_time": clock::rfc3339(access_key.created_at),
        "creation_ttl": 0,
        "explicit_max_ttl": 0,
        "expire_time": null,
        "ttl": 0,
        "renewable": false,
        "type": "service",
    }))
}

/// Implements `renew-self`. Tokens never expire, so this only confirms that the token is valid.
pub(super) fn renew_token(caller: &Caller, token: &str) -> Reply {
    let access_key = caller.access_key();
    let auth = json!({
        "client_token": token,
        "accessor": access_key.id,
        "entity_id": "",
        "policies": [access_key.principal],
        "token_policies": [access_key.principal],
        "metadata": null,
        "orphan": true,
        "num_uses": 0,
        "lease_duration": 0,
        "renewable": false,
        "token_type": "service",
        "mfa_requirement": null,
    });
    Reply { auth, ..Value::Null.into() }
}

/// Returns a name that is the same on all gateways of a cluster.
fn cluster_id(gateway: &Gateway) -> String {
    format!("{CLUSTER_NAME}-{}", gateway.config.region)
}
