//! The PKCS#11 core, which holds the connections, the login and the log of this process.

use hsm_pkcs11_core::Module;

pub(crate) static MODULE: Module = Module::named("hsm-ksp");
