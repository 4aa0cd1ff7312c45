//! Makes the SQLite store of tpm2-pkcs11 safe to share. The link, `hsm device check`, `hsm setup`
//! and the vendor's tools may all have it open, but the library assumes that it is alone.

#![expect(unsafe_code, reason = "calls a C library")]

use std::ffi::{CStr, c_char, c_int, c_void};
use std::path::Path;
use std::ptr::null_mut;
use std::sync::OnceLock;

use libloading::Library;

/// Without a timeout, a write fails while another process reads, and a read finds no token while
/// another process writes.
///
/// The library reads its objects once and deletes them by row id, which SQLite reuses. Destroying a
/// key that another process has removed would therefore delete a newer key. A trigger refuses the
/// deletion instead, and the parent repeats it in a new child. The store's schema is not changed.
const SETUP: &CStr = c"
    PRAGMA busy_timeout = 5000;
    PRAGMA temp_store = MEMORY;
    CREATE TEMP TABLE known AS SELECT id, attrs FROM tobjects;
    CREATE TEMP TRIGGER remember AFTER INSERT ON main.tobjects BEGIN
        INSERT INTO known VALUES (new.id, new.attrs);
    END;
    CREATE TEMP TRIGGER guard BEFORE DELETE ON main.tobjects BEGIN
        SELECT RAISE(ABORT, 'another process has changed the store')
        WHERE (SELECT min(attrs = old.attrs) FROM known WHERE id = old.id) IS NOT 1;
        DELETE FROM known WHERE id = old.id;
    END";

const SQLITE_OK: c_int = 0;
const SQLITE_ERROR: c_int = 1;

type Pointer = *mut c_void;
type Exec = unsafe extern "C" fn(Pointer, *const c_char, Pointer, Pointer, Pointer) -> c_int;
type Extension = unsafe extern "C" fn(Pointer, Pointer, Pointer) -> c_int;
type AutoExtension = unsafe extern "C" fn(Extension) -> c_int;

/// `sqlite3_exec`, and the library that keeps it valid.
static SQLITE: OnceLock<(Exec, Library)> = OnceLock::new();

/// Configures the connections that the loaded library at `path` opens from now on. Returns `None`
/// if it does not use SQLite as a shared library.
pub(super) fn protect(path: &Path) -> Option<()> {
    // SAFETY: the library is already loaded, so none of its code runs. The symbols are found in
    // its dependencies, and have the signatures of sqlite3.h.
    unsafe {
        let library = Library::new(path).ok()?;
        let exec = *library.get::<Exec>(b"sqlite3_exec").ok()?;
        let register = *library.get::<AutoExtension>(b"sqlite3_auto_extension").ok()?;
        SQLITE.set((exec, library)).ok()?;
        (register(configure) == SQLITE_OK).then_some(())
    }
}

/// SQLite calls this with each new connection, which fails to open if this fails.
unsafe extern "C" fn configure(connection: Pointer, error: Pointer, _api: Pointer) -> c_int {
    let Some((exec, _)) = SQLITE.get() else { return SQLITE_ERROR };
    let run = |sql: &CStr, error| {
        // SAFETY: the connection is open, the callback is optional, and SQLite frees the error.
        unsafe { exec(connection, sql.as_ptr(), null_mut(), null_mut(), error) }
    };
    match run(SETUP, error) {
        // A new store has no tables yet. The empty statement clears that error.
        SQLITE_ERROR => run(c"", null_mut()),
        code => code,
    }
}
