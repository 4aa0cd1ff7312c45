//! Cross-origin resource sharing (Fetch Standard, section 3.3).

use bytes::Bytes;
use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY,
};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};

use super::header_rules::{ExpandedValues, Templates};
use crate::config::{Cors, Template};
use crate::http::headers::joined;
use crate::http::respond::ForwardError;

/// The `cors` setting of a site or route.
pub(crate) struct CorsRules {
    /// `None` stands for all, here and in the next two.
    origins: Option<Vec<String>>,
    methods: Option<String>,
    headers: Option<String>,
    exposed: Option<HeaderValue>,
    allows_credentials: bool,
    max_age: u64,
    /// The index of the request's `Origin` in its [`ExpandedValues`], which outlive the request.
    origin_index: usize,
}

impl CorsRules {
    pub(super) fn new(cors: &Cors, templates: &mut Templates) -> Self {
        let list = |names: &Vec<String>| names.join(", ");
        Self {
            origins: (!cors.allows_any_origin()).then(|| cors.origins.clone()),
            methods: cors.methods.as_ref().map(|names| list(names).to_ascii_uppercase()),
            headers: cors.headers.as_ref().map(list),
            exposed: cors.expose_headers.as_ref().and_then(|names| list(names).try_into().ok()),
            allows_credentials: cors.credentials,
            max_age: cors.max_age.as_secs(),
            origin_index: templates.add(Template::new("$http_origin")),
        }
    }

    pub(crate) fn is_preflight(request: &Parts) -> bool {
        request.method == Method::OPTIONS
            && request.headers.contains_key(ORIGIN)
            && request.headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
    }

    /// Whether the page that sent a request may read the response.
    pub(crate) fn allows(&self, request: &HeaderMap) -> bool {
        self.allows_origin(&joined(request, &ORIGIN))
    }

    fn allows_origin(&self, origin: &[u8]) -> bool {
        self.origins.as_ref().is_none_or(|all| all.iter().any(|it| it.as_bytes() == origin))
    }

    /// Returns the answer to a preflight, without the headers of [`Self::apply`].
    pub(crate) fn answer_preflight(
        &self,
        request: &HeaderMap,
    ) -> Result<Response<Bytes>, ForwardError> {
        if !self.allows(request) {
            return Err(ForwardError::OriginDenied);
        }
        let mut response = Response::new(Bytes::new());
        *response.status_mut() = StatusCode::NO_CONTENT;
        let headers = response.headers_mut();
        for (name, listed, requested) in [
            (ACCESS_CONTROL_ALLOW_METHODS, &self.methods, ACCESS_CONTROL_REQUEST_METHOD),
            (ACCESS_CONTROL_ALLOW_HEADERS, &self.headers, ACCESS_CONTROL_REQUEST_HEADERS),
        ] {
            let value =
                listed.clone().map_or_else(|| joined(request, &requested), String::into_bytes);
            if let Some(value) = HeaderValue::try_from(value).ok().filter(|it| !it.is_empty()) {
                headers.insert(name, value);
            }
        }
        headers.insert(ACCESS_CONTROL_MAX_AGE, self.max_age.into());
        Ok(response)
    }

    /// Sets the headers of a response. The upstream can't admit further origins.
    #[inline(never)]
    pub(super) fn apply(&self, headers: &mut HeaderMap, expanded: &ExpandedValues) {
        headers.remove(ACCESS_CONTROL_ALLOW_ORIGIN);
        headers.remove(ACCESS_CONTROL_ALLOW_CREDENTIALS);
        let origin = if self.origins.is_some() {
            // Also without `Origin`, or a cache would give this response to the listed origins.
            headers.append(VARY, HeaderValue::from_static("Origin"));
            expanded.get(self.origin_index).filter(|it| self.allows_origin(it.as_bytes())).cloned()
        } else {
            Some(HeaderValue::from_static("*"))
        };
        let Some(origin) = origin else { return };
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        if self.allows_credentials {
            headers.insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
        }
        if let Some(exposed) = &self.exposed {
            headers.append(ACCESS_CONTROL_EXPOSE_HEADERS, exposed.clone());
        }
    }
}
