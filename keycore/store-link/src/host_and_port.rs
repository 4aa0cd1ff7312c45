//! Parses server addresses from the configuration.

/// Splits `host:port` or `[IPv6]:port`, where the port may be missing. The brackets are removed.
pub(crate) fn host_and_port(text: &str, default_port: u16) -> Option<(&str, u16)> {
    let (host, port) = match text.strip_prefix('[') {
        Some(address) => address.split_once(']')?,
        None => text.split_at(text.find(':').unwrap_or(text.len())),
    };
    let port = if port.is_empty() { default_port } else { port.strip_prefix(':')?.parse().ok()? };
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:%".contains(&byte);
    (!host.is_empty() && host.bytes().all(allowed)).then_some((host, port))
}
