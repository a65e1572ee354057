//! Order statistics, which a few outliers cannot move.

/// Returns the value below which the share `q` of the values lie, or 0 if there are none. Reorders `values`.
pub(crate) fn quantile(values: &mut [f64], q: f64) -> f64 {
    let Some(last) = values.len().checked_sub(1) else {
        return 0.0;
    };
    *values
        .select_nth_unstable_by((last as f64 * q).round() as usize, f64::total_cmp)
        .1
}

pub(crate) fn median(values: &mut [f64]) -> f64 {
    quantile(values, 0.5)
}
