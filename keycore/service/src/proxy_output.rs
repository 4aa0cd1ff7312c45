//! Fixed parts of `hsm-proxy`'s check report and log.
//!
//! Scripts should use the `--json` output of `check` and `certificates` instead.

/// Begins the line of a warning, or of a site that has warnings, in the check report.
pub const WARNING: &str = "warning ";

/// Begins each warning below the line of a site.
pub const SITE_WARNING: &str = "        warning: ";

/// Begins each error below the line of a site.
pub const SITE_ERROR: &str = "        error: ";

/// Ends the error about a host that has no certificate because of a failed order.
pub const LAST_ORDER_FAILED: &str = "the last order failed";

/// Begins the warning about a listen address that some process is using.
pub const ADDRESS_IN_USE: &str = "in use now";

/// Begins the warning about a certificate that has not been ordered yet.
pub const NO_CERTIFICATE_YET: &str = "there is no certificate yet";

/// Begins the warning about a certificate file without the issuer's certificate.
pub const NO_INTERMEDIATES: &str = "the file contains no intermediate certificates";

/// The log message of a successful ACME order. It has the field `site`.
pub const ORDER_SUCCEEDED: &str = "obtained a new certificate";

/// The log message of a failed ACME order. Its first fields are `site`, `error` and `failures`.
pub const ORDER_FAILED: &str = "no new certificate";

/// The log message of a failed TLS handshake. `hsm setup` omits it when it quotes the log.
pub const HANDSHAKE_FAILED: &str = "handshake failed";
