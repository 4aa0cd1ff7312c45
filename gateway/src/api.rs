//! The objects of the Gateway API, with the fields that the controller reads.
//!
//! Enumerations stay strings, so that a value from a newer CRD gets a status condition instead of
//! a parse error. An absent field means the CRD's default.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::{ClusterResourceScope, NamespaceResourceScope};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

/// The API group of all kinds in this module.
pub(crate) const GROUP: &str = "gateway.networking.k8s.io";

pub(crate) type GatewayClass = Object<GatewayClassSpec>;
pub(crate) type Gateway = Object<GatewaySpec>;
pub(crate) type HttpRoute = Object<RouteSpec<HttpMatch>>;
pub(crate) type GrpcRoute = Object<RouteSpec<GrpcMatch>>;
pub(crate) type ReferenceGrant = Object<ReferenceGrantSpec>;
pub(crate) type BackendTlsPolicy = Object<PolicySpec>;

/// An object of any kind.
#[derive(Clone, Debug)]
pub(crate) struct Object<S> {
    pub(crate) metadata: ObjectMeta,
    /// Without its malformed fields.
    pub(crate) spec: S,
    /// Why `spec` is incomplete. It may then only be used to find what the object concerns.
    pub(crate) error: Option<String>,
    pub(crate) status: Value,
}

impl<'de, S: DeserializeOwned + Default> Deserialize<'de> for Object<S> {
    /// Accepts any `metadata` and `spec`, because an object that is skipped would seem deleted.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Untyped {
            kind: String,
            metadata: Value,
            spec: Value,
            status: Value,
        }

        let Untyped { kind, metadata, spec, status } = Untyped::deserialize(deserializer)?;
        let (mut metadata, _) = readable_fields::<ObjectMeta>(metadata);
        metadata.managed_fields = None;
        metadata.annotations = None;
        let (spec, error) = readable_fields(spec);
        let error = error.map(|error| {
            let name = Name::from_metadata(&metadata);
            let message = format!("can't read the spec: {error}; check the version of the CRD");
            tracing::warn!(%kind, %name, "{message}");
            message
        });
        Ok(Self { metadata, spec, error, status })
    }
}

/// Parses the fields of `value` that are well-formed, and returns the first error too.
fn readable_fields<T: DeserializeOwned + Default>(
    mut value: Value,
) -> (T, Option<serde_json::Error>) {
    let error = match Option::<T>::deserialize(&value) {
        Ok(parsed) => return (parsed.unwrap_or_default(), None),
        Err(error) => error,
    };
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|key, field| T::deserialize(&json!({ key: field })).is_ok());
    }
    (T::deserialize(&value).unwrap_or_default(), Some(error))
}

macro_rules! resource {
    ($type:ty, $kind:literal, $version:literal, $plural:literal, $scope:ty) => {
        impl kube::Resource for $type {
            type DynamicType = ();
            type Scope = $scope;

            fn kind(_: &()) -> Cow<'_, str> {
                $kind.into()
            }

            fn group(_: &()) -> Cow<'_, str> {
                GROUP.into()
            }

            fn version(_: &()) -> Cow<'_, str> {
                $version.into()
            }

            fn plural(_: &()) -> Cow<'_, str> {
                $plural.into()
            }

            fn meta(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn meta_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }
    };
}

resource!(GatewayClass, "GatewayClass", "v1", "gatewayclasses", ClusterResourceScope);
resource!(Gateway, "Gateway", "v1", "gateways", NamespaceResourceScope);
resource!(HttpRoute, "HTTPRoute", "v1", "httproutes", NamespaceResourceScope);
resource!(GrpcRoute, "GRPCRoute", "v1", "grpcroutes", NamespaceResourceScope);
resource!(BackendTlsPolicy, "BackendTLSPolicy", "v1", "backendtlspolicies", NamespaceResourceScope);
// The stored version, which older CRDs also serve.
resource!(ReferenceGrant, "ReferenceGrant", "v1beta1", "referencegrants", NamespaceResourceScope);

/// The resources that have no objects if their CRD is missing.
pub(crate) const OPTIONAL: [&str; 3] = ["backendtlspolicies", "grpcroutes", "referencegrants"];

/// Whether an object can have this name. The CRDs allow any characters in a reference, which in a
/// URL could select an object of another kind or namespace.
pub(crate) fn is_object_name(text: &str) -> bool {
    text.len() <= 253
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
}

/// The name of an object. Cluster-scoped objects have an empty namespace.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(crate) struct Name {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl Name {
    pub(crate) fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self { namespace: namespace.into(), name: name.into() }
    }

    pub(crate) fn from_metadata(metadata: &ObjectMeta) -> Self {
        let namespace = metadata.namespace.as_deref().unwrap_or_default();
        Self::new(namespace, metadata.name.as_deref().unwrap_or_default())
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace.as_str() {
            "" => f.write_str(&self.name),
            namespace => write!(f, "{namespace}/{}", self.name),
        }
    }
}

/// Declares parts of a `spec`, in which every field may be absent.
macro_rules! parts {
    ($(
        $(#[$meta:meta])*
        struct $name:ident $(<$param:ident>)? { $($(#[$attr:meta])* $field:ident: $type:ty,)* }
    )*) => {$(
        #[derive(Clone, Debug, Default, Deserialize, PartialEq)]
        $(#[$meta])*
        #[serde(default, rename_all = "camelCase")]
        pub(crate) struct $name $(<$param: Default>)? { $($(#[$attr])* pub(crate) $field: $type,)* }
    )*};
}

parts! {
    struct GatewayClassSpec {
        controller_name: String,
        parameters_ref: Option<IgnoredAny>,
    }

    struct GatewaySpec {
        gateway_class_name: String,
        listeners: Vec<Listener>,
        addresses: Vec<Address>,
        infrastructure: Infrastructure,
        tls: GatewayTls,
    }

    struct Address {
        r#type: Option<String>,
        value: String,
    }

    struct Infrastructure {
        labels: BTreeMap<String, String>,
        annotations: BTreeMap<String, String>,
        parameters_ref: Option<IgnoredAny>,
    }

    struct GatewayTls {
        backend: BackendTls,
        frontend: FrontendTls,
    }

    struct BackendTls {
        client_certificate_ref: Option<Reference>,
    }

    struct FrontendTls {
        default: ClientValidation,
        per_port: Vec<PortTls>,
    }

    struct PortTls {
        port: u16,
        tls: ClientValidation,
    }

    struct ClientValidation {
        validation: Option<FrontendValidation>,
    }

    struct FrontendValidation {
        ca_certificate_refs: Vec<Reference>,
        mode: Option<String>,
    }

    struct PolicySpec {
        target_refs: Vec<PolicyTarget>,
        validation: BackendValidation,
        options: BTreeMap<String, String>,
    }

    struct PolicyTarget {
        #[serde(flatten)]
        target: Reference,
        section_name: Option<String>,
    }

    struct BackendValidation {
        ca_certificate_refs: Vec<Reference>,
        #[serde(rename = "wellKnownCACertificates")]
        well_known_ca_certificates: String,
        hostname: String,
        subject_alt_names: Vec<SubjectAltName>,
    }

    struct SubjectAltName {
        r#type: String,
        hostname: String,
        uri: String,
    }

    struct Listener {
        name: String,
        hostname: Option<String>,
        port: u16,
        protocol: String,
        tls: ListenerTls,
        allowed_routes: AllowedRoutes,
    }

    struct ListenerTls {
        mode: Option<String>,
        certificate_refs: Vec<Reference>,
        options: BTreeMap<String, String>,
    }

    struct AllowedRoutes {
        namespaces: RouteNamespaces,
        kinds: Vec<Reference>,
    }

    struct RouteNamespaces {
        from: Option<String>,
        selector: Option<LabelSelector>,
    }

    /// A reference to an object or a kind. The defaults depend on where it appears.
    struct Reference {
        group: Option<String>,
        kind: Option<String>,
        namespace: Option<String>,
        name: Option<String>,
    }

    struct ReferenceGrantSpec {
        from: Vec<Reference>,
        to: Vec<Reference>,
    }

    /// The `spec` of a route whose rules have matches of type `M`.
    struct RouteSpec<M> {
        parent_refs: Vec<ParentRef>,
        hostnames: Vec<String>,
        rules: Option<Vec<Rule<M>>>,
    }

    #[derive(Serialize)]
    struct ParentRef {
        #[serde(skip_serializing_if = "Option::is_none")]
        group: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        kind: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        namespace: Option<String>,
        name: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        section_name: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        port: Option<u16>,
    }

    struct Rule<M> {
        matches: Vec<M>,
        filters: Vec<Filter>,
        backend_refs: Vec<BackendRef>,
        /// All other fields, such as `name`, `timeouts` and those of the experimental channel.
        #[serde(flatten)]
        other: BTreeMap<String, Value>,
    }

    struct HttpMatch {
        path: ValueMatch,
        headers: Vec<ValueMatch>,
        query_params: Vec<ValueMatch>,
        method: Option<String>,
    }

    struct GrpcMatch {
        method: MethodMatch,
        headers: Vec<ValueMatch>,
    }

    /// A condition on a header, a query parameter or, without a name, the path.
    struct ValueMatch {
        r#type: Option<String>,
        name: String,
        value: Option<String>,
    }

    struct MethodMatch {
        r#type: Option<String>,
        service: String,
        method: String,
    }

    struct BackendRef {
        #[serde(flatten)]
        target: Reference,
        port: Option<u16>,
        weight: Option<u32>,
        filters: Vec<Filter>,
    }

    struct Filter {
        r#type: String,
        request_header_modifier: HeaderModifier,
        response_header_modifier: HeaderModifier,
        request_redirect: Redirect,
        url_rewrite: UrlRewrite,
    }

    struct HeaderModifier {
        set: Vec<Header>,
        add: Vec<Header>,
        remove: Vec<String>,
    }

    struct Header {
        name: String,
        value: String,
    }

    struct Redirect {
        scheme: Option<String>,
        hostname: Option<String>,
        port: Option<u16>,
        path: Option<PathModifier>,
        status_code: Option<u16>,
    }

    struct UrlRewrite {
        hostname: Option<String>,
        path: Option<PathModifier>,
    }

    struct PathModifier {
        r#type: String,
        replace_full_path: String,
        replace_prefix_match: String,
    }
}

impl Reference {
    /// Returns the name of the object, unless it is of another group or kind. `kind` and
    /// `namespace` are the defaults.
    pub(crate) fn in_core_group(&self, kind: &str, namespace: &str) -> Option<Name> {
        let is_kind = self.group.as_deref().is_none_or(str::is_empty)
            && self.kind.as_deref().is_none_or(|it| it == kind);
        let namespace = self.namespace.as_deref().unwrap_or(namespace);
        is_kind.then(|| Name::new(namespace, self.name.as_deref().unwrap_or_default()))
    }
}
