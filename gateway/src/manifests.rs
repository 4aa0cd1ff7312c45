//! The Deployment, Service and PodDisruptionBudget of a Gateway, built from the templates.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::Resource;
use kube::core::ObjectMeta;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api::{GROUP, Name};
use crate::watcher::Source;

/// Identifies the controller that generated an object.
const CONTROLLER_LABEL: &str = "hsm-proxy.example/controller";
/// Identifies the Gateway. Selectors gain only this label, because they are immutable.
const GATEWAY_LABEL: &str = "hsm-proxy.example/gateway";

/// The kinds of generated objects.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Part {
    Deployment,
    Service,
    PodDisruptionBudget,
}

impl Part {
    pub(crate) const ALL: [Self; 3] = [Self::Deployment, Self::Service, Self::PodDisruptionBudget];
}

/// Builds the objects of one controller.
pub(crate) struct Manifests {
    controller_name: String,
    namespace: String,
    templates: BTreeMap<Part, Value>,
    /// The ports that the pods use themselves, such as the admin port. No Service exposes them.
    reserved_ports: BTreeSet<u64>,
}

impl Manifests {
    /// Parses the text of the `templates` file.
    pub(crate) fn new(
        controller_name: &str,
        namespace: &str,
        text: &str,
    ) -> Result<Self, TemplateError> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields, rename_all = "camelCase")]
        struct File {
            deployment: Template,
            service: Template,
            disruption_budget: Option<Template>,
        }

        let File { deployment, service, disruption_budget } = serde_json::from_str(text)?;
        let mut templates = BTreeMap::new();
        for (part, template) in
            Part::ALL.into_iter().zip([Some(deployment), Some(service), disruption_budget])
        {
            let Some(Template { metadata, spec }) = template else { continue };
            templates.insert(part, json!({"metadata": metadata, "spec": spec}));
        }
        let pod = &templates[&Part::Deployment]["spec"]["template"];
        let containers = elements(&pod["spec"]["containers"]);
        let proxy = containers.iter().find(|container| container["name"] == "proxy");
        // `build` would panic if the fields that it extends had other types.
        Option::<Vec<String>>::deserialize(&proxy.ok_or(TemplateError::NoProxy)?["args"])?;
        Option::<Metadata>::deserialize(&pod["metadata"])?;
        for (part, template) in &templates {
            let selector = &template["spec"]["selector"];
            Option::<serde_json::Map<String, Value>>::deserialize(selector)?;
            let labels = if *part == Part::Service { selector } else { &selector["matchLabels"] };
            Option::<BTreeMap<String, String>>::deserialize(labels)?;
        }
        let ports = containers.iter().flat_map(|container| elements(&container["ports"]));
        let reserved_ports = ports.filter_map(|port| port["containerPort"].as_u64()).collect();
        Ok(Self {
            controller_name: controller_name.to_owned(),
            namespace: namespace.to_owned(),
            templates,
            reserved_ports,
        })
    }

    /// Returns the collection of the objects that this controller has generated.
    pub(crate) fn source(&self, part: Part) -> Source {
        let namespace = Some(self.namespace.as_str());
        let (plural, path) = match part {
            Part::Deployment => ("deployments", Deployment::url_path(&(), namespace)),
            Part::Service => ("services", Service::url_path(&(), namespace)),
            Part::PodDisruptionBudget => {
                ("poddisruptionbudgets", PodDisruptionBudget::url_path(&(), namespace))
            }
        };
        let selector = format!("{CONTROLLER_LABEL}={}", short_hash(&self.controller_name));
        Source {
            name: format!("{}/{plural}", self.namespace),
            path,
            label_selector: Some(selector),
        }
    }

    /// Returns the name of a Gateway's objects. It is a DNS label, and so short that the names of
    /// the pods are also their host names.
    pub(crate) fn name(&self, gateway: &Name) -> Name {
        let hash = short_hash(format!("{} {gateway}", self.controller_name));
        let stem = truncated(&gateway.name, 26).replace('.', "-");
        Name::new(&self.namespace, format!("gw-{stem}-{hash}"))
    }

    /// Returns whether the templates have this part.
    pub(crate) fn has(&self, part: Part) -> bool {
        self.templates.contains_key(&part)
    }

    /// Returns the manifest of a part that the templates [have](Self::has).
    pub(crate) fn build(&self, part: Part, spec: &Spec) -> Value {
        let Name { namespace, name } = self.name(&spec.gateway);
        let own_labels = [
            (CONTROLLER_LABEL, json!(short_hash(&self.controller_name))),
            (GATEWAY_LABEL, json!(name)),
            ("hsm-proxy.example/gateway-namespace", json!(spec.gateway.namespace)),
            ("gateway.networking.k8s.io/gateway-name", json!(truncated(&spec.gateway.name, 63))),
        ];

        let mut manifest = self.templates[&part].clone();
        let metadata = &mut manifest["metadata"];
        metadata["name"] = json!(name);
        metadata["namespace"] = json!(namespace);
        // The garbage collector then removes the proxies when the chart is uninstalled. A Gateway
        // can't own objects in another namespace.
        if let Some((class, uid)) = &spec.class {
            let version = format!("{GROUP}/v1");
            metadata["ownerReferences"] =
                json!([{"apiVersion": version, "kind": "GatewayClass", "name": class, "uid": uid}]);
        }
        add_missing(&mut metadata["labels"], &spec.labels);
        for (key, value) in &own_labels {
            metadata["labels"][*key] = value.clone();
        }

        manifest["kind"] = json!(format!("{part:?}"));
        match part {
            Part::Deployment => {
                manifest["apiVersion"] = json!("apps/v1");
                manifest["spec"]["selector"]["matchLabels"][GATEWAY_LABEL] = json!(name);
                // The pods hold the engines' credentials. They get no label or annotation from a
                // Gateway, since those select network policies, security profiles and sidecars.
                let pod = &mut manifest["spec"]["template"];
                for (key, value) in own_labels {
                    pod["metadata"]["labels"][key] = value;
                }
                let containers = pod["spec"]["containers"].as_array_mut().into_iter().flatten();
                for container in containers.filter(|container| container["name"] == "proxy") {
                    let added = [json!("--control-id"), json!(spec.gateway.to_string())];
                    container["args"] = json!([elements(&container["args"]), &added[..]].concat());
                }
            }
            Part::Service => {
                manifest["apiVersion"] = json!("v1");
                add_missing(&mut manifest["metadata"]["annotations"], &spec.annotations);
                manifest["spec"]["selector"][GATEWAY_LABEL] = json!(name);
                // Never `externalIPs`, with which a tenant could intercept the cluster's traffic to
                // any address (CVE-2020-8554).
                if spec.address.is_some() && manifest["spec"]["type"] == "LoadBalancer" {
                    manifest["spec"]["loadBalancerIP"] = json!(spec.address);
                }
                let ports = spec.ports.iter().map(|port| u64::from(*port));
                manifest["spec"]["ports"] = ports
                    .filter(|port| !self.reserved_ports.contains(port))
                    .map(|port| {
                        let name = format!("tcp-{port}");
                        json!({"name": name, "protocol": "TCP", "port": port, "targetPort": port})
                    })
                    .collect();
            }
            Part::PodDisruptionBudget => {
                manifest["apiVersion"] = json!("policy/v1");
                manifest["spec"]["selector"]["matchLabels"][GATEWAY_LABEL] = json!(name);
            }
        }
        manifest
    }
}

/// The properties of a Gateway that its objects depend on.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Spec {
    pub(crate) gateway: Name,
    /// The name and UID of its GatewayClass.
    pub(crate) class: Option<(String, String)>,
    pub(crate) ports: BTreeSet<u16>,
    pub(crate) address: Option<IpAddr>,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) annotations: BTreeMap<String, String>,
}

/// A generated object, with the fields that the controller reads.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Observed {
    pub(crate) metadata: ObjectMeta,
    pub(crate) spec: Scale,
    status: Value,
}

impl Observed {
    /// Returns Kubernetes' message if this is a Deployment whose rollout has stalled.
    pub(crate) fn stall(&self) -> Option<&str> {
        let find = |kind: &str, status: &str| {
            let mut conditions = elements(&self.status["conditions"]).iter();
            conditions.find(|it| it["type"] == kind && it["status"] == status)?["message"].as_str()
        };
        find("ReplicaFailure", "True").or_else(|| find("Progressing", "False"))
    }
}

#[derive(Default, Deserialize)]
pub(crate) struct Scale {
    pub(crate) replicas: Option<i32>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum TemplateError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("the deployment needs a container named `proxy`")]
    NoProxy,
}

#[derive(Deserialize)]
struct Template {
    #[serde(default)]
    metadata: Metadata,
    spec: serde_json::Map<String, Value>,
}

#[derive(Default, Deserialize, serde::Serialize)]
struct Metadata {
    #[serde(skip_serializing_if = "Option::is_none")]
    labels: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    annotations: Option<BTreeMap<String, String>>,
}

/// Returns the first 64 bits of the SHA-256 of `data`, in hexadecimal.
pub(crate) fn short_hash(data: impl AsRef<[u8]>) -> String {
    HEXLOWER.encode(&digest(&SHA256, data.as_ref()).as_ref()[..8])
}

/// Shortens an object's name, so that it still ends with a letter or digit.
fn truncated(name: &str, max_len: usize) -> &str {
    name.get(..max_len).unwrap_or(name).trim_end_matches(['-', '.'])
}

fn elements(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

fn add_missing(object: &mut Value, entries: &BTreeMap<String, String>) {
    for (key, value) in entries {
        if object.get(key).is_none() {
            object[key] = json!(value);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) const TEMPLATES: &str = r#"{
        "deployment": {"spec": {"template": {
            "metadata": {"labels": {"app": "proxy"}},
            "spec": {"containers": [
                {"name": "proxy", "args": ["run"], "ports": [{"containerPort": 9443}]}
            ]}
        }}},
        "service": {"metadata": {"annotations": {"scheme": "internal"}}, "spec": {}}
    }"#;

    #[test]
    fn names_are_distinct_dns_labels() {
        let manifests = Manifests::new("a/b", "hsm", TEMPLATES).unwrap();
        let long = "x".repeat(252);
        let gateways = [
            Name::new("a-b", "c"),
            Name::new("a", "b-c"),
            Name::new("a", "b.c"),
            Name::new("a", "1"),
            Name::new("a", format!("{long}1")),
            Name::new("a", format!("{long}2")),
        ];
        let mut names: BTreeSet<_> = gateways.iter().map(|it| manifests.name(it).name).collect();
        names.insert(Manifests::new("a/c", "hsm", TEMPLATES).unwrap().name(&gateways[0]).name);
        assert_eq!(names.len(), 7);
        for name in names {
            assert!(name.len() + "-0123456789-abcde".len() <= 63, "{name}");
            assert!(name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-'), "{name}");
        }
        assert_eq!(truncated("ab.-c", 4), "ab");
    }

    #[test]
    fn a_gateway_overrides_neither_the_template_nor_the_selector() {
        let manifests = Manifests::new("a/b", "hsm", TEMPLATES).unwrap();
        let entries = ["team", "scheme", "app", GATEWAY_LABEL, CONTROLLER_LABEL];
        let entries = BTreeMap::from(entries.map(|key| (key.to_owned(), "tenant".to_owned())));
        let spec = Spec {
            gateway: Name::new("shop", "web"),
            class: None,
            address: None,
            ports: [80, 9443].into(),
            labels: entries.clone(),
            annotations: entries,
        };
        let name = manifests.name(&spec.gateway).name;

        let service = manifests.build(Part::Service, &spec);
        assert_eq!(service["metadata"]["labels"]["team"], "tenant");
        assert_eq!(service["metadata"]["labels"][GATEWAY_LABEL], name);
        assert_ne!(service["metadata"]["labels"][CONTROLLER_LABEL], "tenant");
        assert_eq!(service["metadata"]["annotations"]["team"], "tenant");
        assert_eq!(service["metadata"]["annotations"]["scheme"], "internal");
        assert_eq!(service["spec"]["selector"], json!({GATEWAY_LABEL: name}));
        assert_eq!(elements(&service["spec"]["ports"]).len(), 1, "the admin port is exposed");

        let deployment = manifests.build(Part::Deployment, &spec);
        let pod = &deployment["spec"]["template"];
        assert!(!pod.to_string().contains("tenant"), "{pod}");
        assert_eq!(pod["metadata"]["labels"]["app"], "proxy");
        assert_eq!(pod["metadata"]["labels"][GATEWAY_LABEL], name);
        assert_eq!(
            pod["spec"]["containers"][0]["args"],
            json!(["run", "--control-id", "shop/web"])
        );
    }

    #[test]
    fn malformed_templates_are_rejected() {
        for (valid, invalid) in [
            (r#""name": "proxy""#, r#""name": "other""#),
            (r#"["run"]"#, r#""run""#),
            (r#"{"app": "proxy"}"#, "1"),
            (r#""spec": {}"#, r#""spec": []"#),
            (r#""spec": {}"#, r#""spec": {"selector": "app"}"#),
        ] {
            let text = TEMPLATES.replace(valid, invalid);
            assert!(Manifests::new("a/b", "hsm", &text).is_err(), "{text}");
        }
    }
}
