//! Labels that look like an id or a hash.

use hsm_e2e::{Installation, InstallationOptions};

#[test]
fn a_hexadecimal_label_is_used_unless_a_key_has_that_id() {
    let cluster = Installation::start(InstallationOptions::default());
    cluster.initialize();
    let generate = |label: &str| {
        let line = format!("key generate-asymmetric-pair ec --curve p256 --label {label}");
        cluster.json("web", &line)["id"].as_str().unwrap().to_owned()
    };
    let uuid = "e396a996bf05480493c97afbbb274733";
    for label in [uuid.to_owned(), uuid.to_uppercase().repeat(2)] {
        let id = generate(&label);
        for command in ["info", "public", "share --with ca", "set-attribute --off verify"] {
            assert_eq!(cluster.json("web", &format!("key {command} {label}"))["id"], id);
        }
    }
    for command in ["info", "public", "shares"] {
        let explicit = cluster.as_user("web", &format!("key {command} id:{uuid}"));
        assert_ne!(explicit.code, Some(0), "{explicit:?}");
    }

    let first = generate("first");
    generate(&first);
    for command in ["info", "public", "shares"] {
        assert_eq!(cluster.json("web", &format!("key {command} {first}"))["id"], first);
    }

    std::fs::write(cluster.path("data"), "content").unwrap();
    let object =
        cluster.json("web", &format!("object create --class data --label {uuid} --file data"));
    assert_eq!(cluster.json("web", &format!("object delete {uuid} --yes"))["id"], object["id"]);
}
