//! Reads the values that people write in configuration files and options, such as durations, keys
//! and log levels, and suggests what to write instead of a wrong one.

mod correction;
mod duration;
mod key_on_line;
mod log_filter;
mod nearest;
mod toml_error;
mod typography;
mod unknown_key;
mod whole_number;

pub use correction::correction;
pub use duration::{InvalidDuration, duration, duration_text};
pub use key_on_line::key_on_line;
pub use log_filter::{UnknownLogLevel, log_filter};
pub use nearest::nearest;
pub use toml_error::TomlError;
pub use typography::typed_as;
pub use unknown_key::unknown_key;
pub use whole_number::whole_number;
