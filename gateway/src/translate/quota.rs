//! Divides a limited resource among tenants.

/// Returns the most that each may have so that the sum stays within `total`.
///
/// Only the largest demands are cut (max-min fairness), so one tenant can't crowd out the others.
pub(super) fn fair_share(demands: impl Iterator<Item = usize>, total: usize) -> usize {
    let mut demands: Vec<_> = demands.collect();
    demands.sort_unstable();
    let mut left = total;
    for (index, &demand) in demands.iter().enumerate() {
        let share = left / (demands.len() - index);
        if demand > share {
            return share;
        }
        left -= demand;
    }
    total
}
