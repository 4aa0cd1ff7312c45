//! Client addresses behind load balancers, and URL rewriting.

use super::*;
use crate::config::Config;
use crate::http::headers::LoadBalancers;
use crate::http::policy::HttpPolicy;

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi";

fn config(proxy: &str, to: &str, site: &str) -> Config {
    let text = format!(
        "[proxy]\n{proxy}\n[[site]]\nhost = \"example.org\"\ncert = \"/c\"\nto = \"{to}\"\n{site}"
    );
    Config::parse(&text).unwrap()
}

fn policy(site: &str) -> HttpPolicy {
    HttpPolicy::from_settings(&config("", "http://b", site).sites[0]).unwrap()
}

/// A proxy that trusts the load balancers in `keys` of `[proxy]`. Connections come from 192.0.2.7.
fn proxy_behind_balancer(keys: &str, upstream: SocketAddr, limits: &Limits) -> Proxy {
    let mut proxy = Proxy::limited(upstream, &Timeouts::default(), limits);
    let sites = Arc::get_mut(&mut proxy.sites).unwrap();
    sites.load_balancers = LoadBalancers::from_settings(&config(keys, "http://b", "").proxy);
    proxy
}

#[test]
fn a_trusted_load_balancer_identifies_the_client() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let limits = Limits { requests_per_ip: Some("1/h".parse().unwrap()), ..Limits::default() };
        let proxy =
            proxy_behind_balancer("accept-forwarded-from = [\"192.0.2.0/24\"]", upstream, &limits);
        let (mut client, _) = proxy.connect(Protocol::Http1);
        let mut answers = String::new();
        // All requests use one connection. Each client has its own rate limit, and upstreams learn
        // only the client's address.
        let request = |address: &str| {
            format!(
                "GET / HTTP/1.1\r\nHost: example.org\r\n\
                 X-Forwarded-For: 203.0.113.9, {address}, 192.0.2.8\r\n"
            )
        };
        for address in ["198.51.100.1", "198.51.100.2"] {
            client.write_all(format!("{}\r\n", request(address)).as_bytes()).await.unwrap();
            answers.clear();
            while !answers.ends_with("hi") {
                answers.push(char::from(client.read_u8().await.unwrap()));
            }
            assert!(answers.starts_with("HTTP/1.1 200 "), "{answers}");
            assert!(
                seen.last().contains(&format!("x-forwarded-for: {address}\r\n")),
                "{}",
                seen.last()
            );
            assert!(seen.last().contains(&format!("forwarded: for={address};")), "{}", seen.last());
        }
        let last = format!("{}Connection: close\r\n\r\n", request("198.51.100.1"));
        client.write_all(last.as_bytes()).await.unwrap();
        client.read_to_string(&mut answers).await.unwrap();
        assert!(answers.contains("HTTP/1.1 429 "), "{answers}");
        assert_eq!(seen.count(), 2);
    });
}

#[test]
fn other_peers_and_headers_are_not_trusted() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let request = "GET / HTTP/1.1\r\nHost: example.org\r\nX-Forwarded-For: 203.0.113.9\r\n\
                       CF-Connecting-IP: 198.51.100.1\r\nConnection: close\r\n\r\n";
        for (keys, expected) in [
            ("", "192.0.2.7"),
            ("accept-forwarded-from = [\"10.0.0.0/8\"]", "192.0.2.7"),
            ("accept-forwarded-from = [\"192.0.2.7\"]", "203.0.113.9"),
            (
                "accept-forwarded-from = [\"192.0.2.7\"]\nforwarded-header = \"CF-Connecting-IP\"",
                "198.51.100.1",
            ),
            (
                "accept-forwarded-from = [\"192.0.2.7\"]\nforwarded-header = \"Forwarded\"",
                "192.0.2.7",
            ),
        ] {
            proxy_behind_balancer(keys, upstream, &Limits::default()).raw(request).await;
            assert!(
                seen.last().contains(&format!("x-forwarded-for: {expected}\r\n")),
                "{keys}\n{}",
                seen.last()
            );
        }
    });
}

#[test]
fn a_redirect_to_the_upstreams_own_address_leads_to_the_site() {
    on_worker(async {
        let found = "HTTP/1.1 302 Found\r\nContent-Length: 0\r\n\
                     Location: http://localhost:8443/folder/\r\n\r\n";
        let (upstream, _) = mock_upstream(found).await;
        let request = "GET /folder HTTP/1.1\r\nHost: localhost:8443\r\nConnection: close\r\n\r\n";
        for (keys, expected) in [("", "https"), ("rewrite-location = false", "http")] {
            let proxy = Proxy::with_site(upstream, |site| {
                site.http = policy(keys);
                site.hosts = vec!["localhost".parse().unwrap(), "example.org".parse().unwrap()];
            });
            let answer = proxy.raw(request).await;
            assert!(
                answer.contains(&format!("location: {expected}://localhost:8443/folder/\r\n")),
                "{answer}"
            );
        }
    });
}

#[test]
fn webdav_destination_is_rewritten_if_configured() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let request = "MOVE /a HTTP/1.1\r\nHost: example.org\r\n\
                       Destination: https://example.org/b\r\nConnection: close\r\n\r\n";
        for (keys, expected) in [("", "https"), ("rewrite-destination = true", "http")] {
            Proxy::with_site(upstream, |site| site.http = policy(keys)).raw(request).await;
            let line = format!("destination: {expected}://example.org/b\r\n");
            assert!(seen.last().contains(&line), "{}", seen.last());
        }
    });
}

#[test]
fn added_headers_expand_variables() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let keys = "add-request-headers = [\"X-Real-IP: $remote_addr\", \"X-Forwarded-Port: \
                    $server_port\"]";
        let request = "GET / HTTP/1.1\r\nHost: example.org:8443\r\nX-Real-IP: 6.6.6.6\r\n\
                       Connection: close\r\n\r\n";
        Proxy::with_site(upstream, |site| site.http = policy(keys)).raw(request).await;
        let request = seen.last();
        assert!(
            request.contains("x-real-ip: 192.0.2.7\r\nx-forwarded-port: 8443\r\n"),
            "{request}"
        );
    });
}

#[test]
fn a_site_can_redirect() {
    on_worker(async {
        for (to, method, expected) in [
            (
                "redirect:https://www.example.org",
                "GET",
                "301 Moved Permanently\r\nlocation: https://www.example.org/x?y\r\n",
            ),
            ("redirect:https://www.example.org/new", "POST", "308 "),
            ("redirect-temporary:https://www.example.org", "GET", "302 "),
        ] {
            let proxy = Proxy::from_config(&format!("to = '{to}'\nhsts = 'max-age=5'"));
            let request =
                format!("{method} /x?y HTTP/1.1\r\nHost: example.org\r\nConnection: close\r\n\r\n");
            let answer = proxy.raw(request).await;
            let (status, rest) = expected.split_once("\r\n").unwrap_or((expected, ""));
            assert!(
                answer.starts_with(&format!("HTTP/1.1 {status}")) && answer.contains(rest),
                "{answer}"
            );
            assert!(answer.contains("strict-transport-security: max-age=5\r\n"), "{answer}");
        }
    });
}

#[test]
fn the_host_header_can_be_overridden() {
    on_worker(async {
        let found =
            "HTTP/1.1 302 Found\r\nContent-Length: 0\r\nLocation: http://app.internal/x\r\n\r\n";
        let (upstream, seen) = mock_upstream(found).await;
        let text = format!(
            "[[upstream]]\nname = \"app\"\nservers = [\"http://{upstream}\"]\n\
             host-header = \"app.internal\""
        );
        let group =
            ServerGroup::from_settings(&Config::parse(&text).unwrap().upstreams[0], None).unwrap();
        let proxy = Proxy::to_group(group, &Timeouts::default(), &Limits::default());
        let answer =
            proxy.raw("GET / HTTP/1.1\r\nHost: example.org\r\nConnection: close\r\n\r\n").await;
        assert!(answer.contains("location: https://example.org/x\r\n"), "{answer}");
        let request = seen.last();
        assert!(request.contains("host: app.internal\r\n"), "{request}");
        assert!(request.contains("x-forwarded-host: example.org\r\n"), "{request}");
    });
}
