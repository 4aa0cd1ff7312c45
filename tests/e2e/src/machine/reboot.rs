//! Reboots a simulated machine.

use std::time::Duration;

use super::{Machine, PASSWORD};
use crate::{sample_or_full, wait};

/// The prefix of the custodians' files.
const SHARES: &str = "/media/custodian";

impl Machine {
    /// Stops all units, empties `/run`, and boots a new systemd, which starts the enabled units.
    /// Programs that the test has started itself stand for other hosts, and keep running.
    ///
    /// # Panics
    ///
    /// If the boot does not finish, or a unit has failed.
    #[track_caller]
    pub fn reboot(&self) {
        self.begin_reboot();
        self.await_boot();
    }

    /// Like [`Self::reboot`], with engines that custodians unseal after two seconds, or after a
    /// minute with `HSM_TEST_FULL`. The cluster keeps its custodians.
    ///
    /// # Panics
    ///
    /// Also if the admin's password is not the one that [`Self::follow_doc_section`] types.
    #[track_caller]
    pub fn reboot_with_late_unseal(&self) {
        let change = format!(
            "test -e {SHARES}-1.share || {{ \
             hsm --user admin cluster change-unseal --custodians 2/2 --share-out {SHARES} && \
             sed -i '1i unseal = \"custodians\"' /etc/hsm-engine/engine.toml; }}"
        );
        self.run_in_terminal(&change, PASSWORD).success();
        self.begin_reboot();
        wait::eventually("both engines are sealed", || {
            let info = self.run("hsm --output json cluster info").stdout;
            info.matches(r#""state":"sealed""#).count() == 2
        });
        std::thread::sleep(Duration::from_secs(sample_or_full(2, 60)));
        for number in [1, 2] {
            self.run(&format!("hsm cluster unseal --share-file {SHARES}-{number}.share")).success();
        }
        self.await_boot();
    }

    /// Calls `check` after a [reboot](Self::reboot), and after one
    /// [with a late unseal](Self::reboot_with_late_unseal). `HSM_TEST_FULL` makes it three of each.
    #[track_caller]
    pub fn check_after_reboots(&self, mut check: impl FnMut()) {
        let boots = sample_or_full(1, 3);
        for boot in 1..=boots {
            self.reboot();
            check();
            println!("boot {boot} of {boots} passed");
        }
        for boot in 1..=boots {
            self.reboot_with_late_unseal();
            check();
            println!("boot {boot} of {boots} with a late unseal passed");
        }
    }

    #[track_caller]
    fn begin_reboot(&self) {
        self.run("touch /run/old-boot && systemctl start shutdown.target").success();
        // systemd may exit before it replies. It then executes init.sh.
        self.run("systemctl --force exit");
        wait::eventually("systemd exits", || self.run("test ! -e /run/old-boot").code == Some(0));
    }

    #[track_caller]
    fn await_boot(&self) {
        wait::eventually("the boot finishes", || {
            matches!(self.run("systemctl is-system-running").stdout.trim(), "running" | "degraded")
        });
        let failed = self.run("systemctl --failed --no-legend").success();
        assert!(failed.is_empty(), "the boot is degraded:\n{failed}\n{}", self.log());
    }
}
