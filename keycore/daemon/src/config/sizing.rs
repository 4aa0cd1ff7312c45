//! The threads and descriptors that the engines need, and the default that depends on them.

use std::num::NonZeroUsize;

use keycore_files::Resources;

use super::Config;

/// The threads of a replica besides its workers and those for devices.
const OTHER_THREADS: usize = 15;

/// The threads of the supervisor, and of the check that precedes a reload.
const SUPERVISOR_THREADS: usize = 8;

/// The descriptors of a replica for the store, the log and other files.
const OTHER_DESCRIPTORS: usize = 64;

/// Four times the memory of a password hash, which all workers may compute at once.
const MIB_PER_WORKER: usize = 76;

impl Config {
    /// Returns the number of descriptors that a replica may need.
    pub(crate) fn descriptors(&self) -> usize {
        self.max_connections.get().saturating_add(OTHER_DESCRIPTORS)
    }

    /// Returns a warning for each setting that exceeds `resources`.
    pub(crate) fn shortages(&self, resources: Resources) -> Vec<String> {
        let Self { replicas, worker_threads, max_connections, .. } = self;
        let mut warnings = Vec::new();
        let per_replica = worker_threads.get() + OTHER_THREADS + 3 * self.devices.len();
        let tasks = usize::from(*replicas) * per_replica + SUPERVISOR_THREADS;
        if tasks > resources.tasks {
            warnings.push(format!(
                "replicas = {replicas} with worker-threads = {worker_threads} needs {tasks} \
                 tasks, but the limit here is {}: lower these settings, or raise TasksMax=, \
                 RLIMIT_NPROC or the container's pids limit",
                resources.tasks
            ));
        }
        if self.descriptors() > resources.descriptors {
            warnings.push(format!(
                "max-connections = {max_connections} needs {} file descriptors, but the limit \
                 here is {}: lower it, or raise RLIMIT_NOFILE (systemd: LimitNOFILE)",
                self.descriptors(),
                resources.descriptors
            ));
        }
        warnings
    }
}

/// Returns the default of `worker-threads`. Half of the replicas can use all cores, and half of the
/// tasks are left to other programs.
pub(super) fn worker_threads(replicas: u16, resources: Resources) -> NonZeroUsize {
    let replicas = usize::from(replicas);
    let threads = (2 * resources.cores)
        .div_ceil(replicas.max(2))
        .min(resources.memory_mib / MIB_PER_WORKER / replicas)
        .min((resources.tasks / 2 / replicas).saturating_sub(OTHER_THREADS));
    // With one thread, a password hash would delay RSA signatures.
    NonZeroUsize::new(threads.clamp(2, 256)).unwrap_or(NonZeroUsize::MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_threads_fit_the_machine() {
        for (cores, replicas, expected) in [(1, 2, 2), (64, 1, 64), (64, 2, 64), (192, 38, 11)] {
            assert_eq!(worker_threads(replicas, Resources::with_cores(cores)).get(), expected);
        }
        let mut container = Resources::with_cores(192);
        container.tasks = 256;
        assert_eq!(worker_threads(2, container).get(), 49);
        container.memory_mib = 512;
        assert_eq!(worker_threads(2, container).get(), 3);
    }

    #[test]
    fn shortages_name_their_settings() {
        let config = Config::parse("replicas = 5\nworker-threads = 192").unwrap();
        let mut resources = Resources::with_cores(192);
        assert!(config.shortages(resources).is_empty());
        resources.tasks = 1024;
        resources.descriptors = 1024;
        let warnings = config.shortages(resources);
        assert!(warnings[0].starts_with("replicas = 5 with worker-threads = 192 needs 1043 tasks"));
        assert!(warnings[1].starts_with("max-connections = 4000 needs 4064 file descriptors"));
    }
}
