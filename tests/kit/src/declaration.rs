//! The tools and programs that `cargo xtask test` permits the running test to use.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::LazyLock;

/// One test's entry in the file that `HSM_E2E_DECLARED` names.
pub(crate) struct Declaration {
    pub(crate) tools: Vec<String>,
    /// A directory with the workspace's programs that are listed for the test, and no others.
    pub(crate) programs: PathBuf,
}

impl Declaration {
    /// Returns `None` unless `cargo xtask test` runs this test with nextest, which passes its name.
    pub(crate) fn current() -> Option<&'static Self> {
        static CURRENT: LazyLock<Option<Declaration>> = LazyLock::new(Declaration::read);
        CURRENT.as_ref()
    }

    fn read() -> Option<Self> {
        let [Ok(file), Ok(binary), Ok(test)] =
            ["HSM_E2E_DECLARED", "NEXTEST_BINARY_ID", "NEXTEST_TEST_NAME"].map(std::env::var)
        else {
            return None;
        };
        let json = std::fs::read(file).expect("the list of cargo xtask test");
        let mut by_test: BTreeMap<String, (Vec<String>, PathBuf)> =
            serde_json::from_slice(&json).expect("JSON");
        let (tools, programs) = by_test.remove(&format!("{binary}::{test}"))?;
        Some(Self { tools, programs })
    }
}
