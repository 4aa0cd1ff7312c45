//! The web application of `cargo xtask bench traffic`: a browser's requests, the upstream's
//! responses, and the routes and headers that every proxy is configured with.

use std::fs;
use std::path::Path;

use xtask::error::Error;

/// With `Host`, these are 15 headers.
pub(super) const REQUEST_HEADERS: [&str; 14] = [
    r#"sec-ch-ua: "Google Chrome";v="131", "Chromium";v="131", "Not_A Brand";v="24""#,
    "sec-ch-ua-mobile: ?0",
    r#"sec-ch-ua-platform: "Windows""#,
    "Upgrade-Insecure-Requests: 1",
    "User-Agent: Mozilla/5.0 (Windows NT 10.0; Win64; x64) AppleWebKit/537.36 (KHTML, like Gecko) \
     Chrome/131.0.0.0 Safari/537.36",
    "Accept: text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,image/webp,*/*;q=0.8",
    "Sec-Fetch-Site: same-origin",
    "Sec-Fetch-Mode: navigate",
    "Sec-Fetch-User: ?1",
    "Sec-Fetch-Dest: document",
    "Referer: https://localhost/shop/categories/books",
    "Accept-Encoding: gzip, deflate, br, zstd",
    "Accept-Language: en-US,en;q=0.9,de;q=0.8",
    "Cookie: session=7f3c9a1e5b2d4c68a0e1f9d3b7c5a246; csrf=Zk3Qm8XvT1pLr6YcN0aWd5HsJ9uEb2Gi; \
     _ga=GA1.1.1843920571.1735689600; theme=dark; consent=necessary%2Canalytics",
];

/// Chromium adds this to a navigation over HTTP/2, but not over HTTP/1.1.
pub(super) const PRIORITY_HEADER: &str = "priority: u=0, i";

pub(super) const POST_PATH: &str = "/api/orders";
pub(super) const POST_TYPE: &str = "application/x-www-form-urlencoded";
pub(super) const POST_LEN: usize = 1_000;

/// The path prefixes of the routes that only forward.
pub(super) const ROUTES: [&str; 3] = ["/api", "/assets", "/shop"];

/// The path prefix of the route that also compresses.
pub(super) const GZIP_ROUTE: &str = "/blog";

/// The path prefix at which the upstream closes the connection after each response.
const CLOSING_PATH: &str = "/shop/closing";

/// The response headers that the proxies add.
pub(super) const ADDED_HEADERS: [(&str, &str); 3] = [
    ("X-Content-Type-Options", "nosniff"),
    ("X-Frame-Options", "SAMEORIGIN"),
    ("Referrer-Policy", "strict-origin-when-cross-origin"),
];

/// The vocabulary of the pages, which should compress about as well as real HTML.
const WORDS: &str = "the of and to in for with on from by new best order price book author edition \
    review customer delivery available paperback history science travel kitchen garden children \
    language series volume chapter guide complete modern classic illustrated collection popular \
    discount shipping returns account basket compare details publisher translated award winning";

/// Writes the pages into the upstream's `directory`, and returns its `location` blocks.
pub(super) fn create(directory: &Path) -> Result<String, Error> {
    for kilobytes in [2, 10, 100] {
        let path = directory.join(format!("{kilobytes}k.html"));
        fs::write(&path, page(kilobytes * 1_000)).map_err(Error::file(&path))?;
    }
    let headers = "add_header Cache-Control 'private, max-age=0'; add_header Vary Cookie;\n\
        add_header X-Request-Id $pid-$connection-$connection_requests;\n\
        add_header Set-Cookie 'seen=1735689600; Path=/; Secure; HttpOnly; SameSite=Lax';";
    let pages =
        format!("alias {}/; open_file_cache max=8; tcp_nopush on; {headers}", directory.display());
    Ok(format!(
        "location /shop/ {{ {pages} }}\nlocation {GZIP_ROUTE}/ {{ {pages} }}\n\
         location {CLOSING_PATH}/ {{ {pages} keepalive_timeout 0; }}\n\
         location = {POST_PATH} {{ default_type application/json; {headers}\n\
         return 200 '{{\"order\":48151623,\"status\":\"accepted\"}}'; }}\n"
    ))
}

/// Returns the same pseudorandom HTML in every run.
fn page(length: usize) -> String {
    let words: Vec<_> = WORDS.split(' ').collect();
    let mut state = 1_u32;
    let mut random = || {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (state >> 8) as usize
    };
    let mut page = String::new();
    while page.len() < length {
        let text = [(); 12].map(|()| words[random() % words.len()]).join(" ");
        page += &format!("<li class=\"item\"><a href=\"/shop/{:x}\">{text}</a></li>\n", random());
    }
    page.truncate(length);
    page
}
