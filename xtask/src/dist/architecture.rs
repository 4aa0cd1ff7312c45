//! The architectures that packages are built for, and their names in each tool.

#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Architecture {
    Amd64,
    Arm64,
}

impl Architecture {
    pub(super) const HOST: Self =
        if cfg!(target_arch = "aarch64") { Self::Arm64 } else { Self::Amd64 };

    /// Debian's name, which is used in all file names.
    pub(super) const fn debian(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// The name in rpm, qemu and compilers.
    pub(super) const fn gnu(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    pub(super) fn rust_target(self) -> String {
        format!("{}-unknown-linux-gnu", self.gnu())
    }
}
