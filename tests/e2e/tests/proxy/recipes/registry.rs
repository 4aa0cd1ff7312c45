//! Pushes and pulls a Docker image through the proxy, with the recipe in `docs/recipes.md`.

use std::process::{Command, Stdio};

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::{BASE64, HEXLOWER};
use hsm_e2e::{Program, address, tool};
use serde_json::json;

use super::{adapt_to_test, recipes};
use crate::testbed::{Client, Message, Request, Testbed, Version, filler};

const HOST: &str = "registry.example.org";
const MANIFEST_TYPE: &str = "application/vnd.docker.distribution.manifest.v2+json";

/// A client of the registry's API.
struct Session {
    client: Client,
    /// The registry must begin the addresses that it returns with this.
    origin: String,
    credentials: &'static str,
}

impl Session {
    #[track_caller]
    fn send(&mut self, mut request: Request, status: &str) -> Message {
        let credentials = BASE64.encode(self.credentials.as_bytes());
        request.headers.push(format!("Authorization: Basic {credentials}"));
        let response = self.client.send(&request).unwrap();
        let text = String::from_utf8_lossy(&response.body);
        assert_eq!(response.status(), status, "{request}: {text}");
        assert_eq!(response.header("docker-distribution-api-version"), Some("registry/2.0"));
        response
    }

    /// Uploads a blob without declaring its length, as Docker does. Returns its digest.
    fn push_blob(&mut self, blob: &[u8], version: Version) -> String {
        let started = self.send(Request::new("POST", HOST, "/v2/app/blobs/uploads/"), "202");
        let patch = Request::new("PATCH", HOST, self.location(&started));
        let body = Some(blob.to_vec());
        let uploaded = self.send(Request { version, body, is_chunked: true, ..patch }, "202");
        let digest = format!("sha256:{}", HEXLOWER.encode(digest(&SHA256, blob).as_ref()));
        let target = format!("{}&digest={digest}", self.location(&uploaded));
        self.send(Request::new("PUT", HOST, &target), "201");
        digest
    }

    #[track_caller]
    fn location<'a>(&self, response: &'a Message) -> &'a str {
        let location = response.header("location").unwrap();
        location.strip_prefix(&self.origin).unwrap_or_else(|| panic!("{location}"))
    }
}

#[test]
#[ignore = "needs docker-registry"]
fn an_image_is_pushed_and_pulled_only_with_a_password() {
    let program = tool::require("docker-registry");
    let testbed = Testbed::start();
    let directory = tempfile::tempdir().unwrap();
    let [upstream] = address::free();
    let settings = json!({
        "version": "0.1",
        "log": { "level": "error" },
        "storage": { "filesystem": { "rootdirectory": directory.path().join("storage") } },
        "http": { "addr": upstream.to_string() },
    });
    let file = directory.path().join("registry.yml");
    std::fs::write(&file, settings.to_string()).unwrap();
    let _registry =
        Program::start(Command::new(program).arg("serve").arg(file).stdout(Stdio::null()));
    address::await_port("the registry", upstream);
    let config = adapt_to_test(&recipes()["Docker registry"], directory.path(), |_| upstream);
    let proxy = testbed.proxy(directory.path(), config);
    let origin = format!("https://{HOST}:{}", proxy.address.port());
    let client = testbed.client(proxy.address);
    let mut session = Session { client, origin, credentials: "ann:secret" };

    let image_config = br#"{"architecture":"amd64","os":"linux"}"#;
    let layer = filler(3_000_000);
    let layer_digest = session.push_blob(&layer, Version::Http11);
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST_TYPE,
        "config": {
            "mediaType": "application/vnd.docker.container.image.v1+json",
            "size": image_config.len(),
            "digest": session.push_blob(image_config, Version::Http2),
        },
        "layers": [{
            "mediaType": "application/vnd.docker.image.rootfs.diff.tar.gzip",
            "size": layer.len(),
            "digest": layer_digest,
        }],
    });
    let manifest = manifest.to_string().into_bytes();
    let get_manifest = Request {
        headers: vec![format!("Accept: {MANIFEST_TYPE}")],
        ..Request::new("GET", HOST, "/v2/app/manifests/1")
    };
    let put_manifest = Request {
        method: "PUT".into(),
        headers: vec![format!("Content-Type: {MANIFEST_TYPE}")],
        body: Some(manifest.clone()),
        ..get_manifest.clone()
    };
    let get_layer = Request::new("GET", HOST, &format!("/v2/app/blobs/{layer_digest}"));
    session.send(put_manifest.clone(), "201");
    assert_eq!(session.send(get_manifest.clone(), "200").body, manifest);
    assert!(session.send(get_layer.clone(), "200").body == layer);

    let anonymous = session.client.send(&get_layer).unwrap();
    assert_eq!(anonymous.status(), "401");
    assert!(anonymous.header("www-authenticate").unwrap().starts_with("Basic realm="));
    session.credentials = "ann:wrong";
    for request in [put_manifest, get_manifest, get_layer] {
        session.send(request, "401");
    }
}
