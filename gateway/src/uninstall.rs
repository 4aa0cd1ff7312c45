//! Withdraws the Gateways' statuses before the controller is removed.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Resource;
use kube::core::Request;
use kube::core::params::{Patch, PatchParams};
use serde::de::IgnoredAny;
use serde_json::json;

use crate::api::{Gateway, GatewayClass, Name};
use crate::api_server::{self, ApiError};
use crate::watcher::Source;

/// Gives the controller's Gateways the status of new ones. DNS controllers would otherwise keep
/// publishing addresses that the load balancer has released.
pub(crate) async fn reset_gateways(
    client: &kube::Client,
    controller_name: &str,
) -> Result<(), ApiError> {
    let (mut classes, _) = Source::all::<GatewayClass>().list::<GatewayClass>(client).await?;
    classes.retain(|_, class| class.spec.controller_name == controller_name);
    let (mut gateways, _) = Source::all::<Gateway>().list::<Gateway>(client).await?;
    gateways.retain(|_, it| classes.contains_key(&Name::new("", &it.spec.gateway_class_name)));
    for (Name { namespace, name }, gateway) in gateways {
        let conditions = ["Accepted", "Programmed"].map(|kind| {
            json!({
                "type": kind,
                "status": "Unknown",
                "reason": "Pending",
                "message": "the controller was uninstalled",
                "observedGeneration": gateway.metadata.generation,
                "lastTransitionTime": Time(Timestamp::now()),
            })
        });
        let status = json!({"addresses": [], "listeners": [], "conditions": conditions});
        let patch = Patch::Merge(json!({"status": status}));
        let request = Request::new(Gateway::url_path(&(), Some(&namespace))).patch_subresource(
            "status",
            &name,
            &PatchParams::default(),
            &patch,
        );
        match api_server::send::<IgnoredAny>(client, request).await {
            Err(error) if error.code() != Some(404) => return Err(error),
            _ => println!("reset the status of Gateway {namespace}/{name}"),
        }
    }
    Ok(())
}
