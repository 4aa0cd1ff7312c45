//! Opens a page behind the proxy in a browser that trusts only the key in the engines.

use std::process::Command;

use hsm_e2e::{Browser, Stack, Upstream, run, tool};

const SIZE: &str = "800,600";

/// Makes many requests at once, sends a body, and shows the results.
const PAGE: &str = "<!doctype html><title>a page</title><pre id=out>nothing yet</pre><script>
(async () => {
  const sizes = [1, 1000, 100000, 1000000];
  const lengthOf = async (n) =>
    (await (await fetch('/bytes/' + sizes[n % 4])).arrayBuffer()).byteLength;
  const lengths = await Promise.all(Array.from({ length: 40 }, (_, n) => lengthOf(n)));
  const took = await (await fetch('/take', { method: 'POST', body: 'x'.repeat(300000) })).text();
  const head = await (await fetch('/head')).text();
  const protocols = [...new Set(performance.getEntriesByType('resource').map((entry) => \
                    entry.nextHopProtocol))];
  const sum = lengths.reduce((a, b) => a + b);
  out.textContent = [sum, took.trim(), protocols.join(), head.includes('x-forwarded-proto: \
                    https'), isSecureContext].join('; ');
})().catch((error) => { out.textContent = 'failed: ' + error; });
</script>";

#[test]
#[ignore = "needs chromium"]
fn a_browser_loads_many_resources_over_http_2() {
    let browser = Browser::find();
    let openssl = tool::require("openssl");
    let upstream = Upstream::with_page(PAGE);
    let stack = Stack::in_front_of(&upstream.url());
    // The SPKI hash that Chromium expects for a pinned key.
    let pipeline = "\"$0\" x509 -in \"$1\" -pubkey -noout | \"$0\" pkey -pubin -outform der \
                    | \"$0\" dgst -sha256 -binary | \"$0\" base64";
    let mut hash = Command::new("sh");
    hash.args(["-c", pipeline]).arg(&openssl).arg(stack.state_dir().join("localhost.pem"));
    let pinned = |hash: &str| format!("--ignore-certificate-errors-spki-list={}", hash.trim());
    let load_page =
        |hash: &str| browser.load(SIZE, &stack.url("/"), &["--dump-dom", &pinned(hash)]).success();

    let document = load_page(&run(&mut hash).success());
    assert!(document.contains("11010010; took 300000 bytes; h2; true; true"), "{document}");
    // The browser does not trust another key, so it does not request the page.
    let requests_before = upstream.requests();
    let document = load_page("MTIzNDU2Nzg5MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTI=");
    assert!(!document.contains("a page"), "{document}");
    assert_eq!(upstream.requests(), requests_before);
}
