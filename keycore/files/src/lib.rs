//! Reads the files that people write, in the same way for all programs of this workspace. Also has
//! what these programs have in common when they write or open their own files.
//!
//! Editors, shells and other systems save the same text in many ways: with a byte order mark, in
//! UTF-16, with CR LF, without the last newline. Each function takes the bytes of a file and
//! returns the same as for a clean file, or an error that names what was found instead.
//! [`read()`] and [`open`] get those bytes, with a size limit and without hanging on a FIFO.
//! [`rename_to_new`] and [`raise_open_files`] are for the programs' own files. [`FileStamp`] tells
//! when a file has to be read again.

mod foreign;
#[cfg(unix)]
mod new_name;
#[cfg(unix)]
mod open_files;
mod password;
mod pem;
mod read;
mod secret_file;
mod settings;
mod stamp;
mod text;

pub use foreign::Foreign;
#[cfg(unix)]
pub use new_name::rename_to_new;
#[cfg(unix)]
pub use open_files::raise_open_files;
pub use password::{password, password_doubt};
pub use pem::{Kind, PemBlock, PemError, pem_blocks, pem_of_kind};
pub use read::{
    MAX_CERTIFICATE_FILE, MAX_CONFIG_FILE, MAX_STATE_FILE, open, read, read_secret, read_to_string,
};
pub use secret_file::{Readers, SecretFileError, open_secret_file, read_credential_file};
pub use settings::{
    InvalidDuration, TomlError, UnknownLogLevel, correction, duration, duration_text, key_on_line,
    log_filter, nearest, typed_as, unknown_key, whole_number,
};
pub use stamp::FileStamp;
pub use text::{NotText, line, text, utf8};
