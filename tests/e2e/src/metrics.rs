//! Reads metrics in the Prometheus text format.

/// The generated list of all metrics.
const REFERENCE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../docs/reference/metrics.md"
);

/// Like [`sum_series`], but panics if torc has no metric of this name. A test then cannot mistake a renamed metric for
/// one that has no series yet.
#[track_caller]
pub fn series(text: &str, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
    let sum = sum_series(text, name, labels);
    if sum.is_none() {
        let reference = std::fs::read_to_string(REFERENCE).expect("the reference of metrics");
        let of_histogram = ["_count", "_sum", "_bucket"].map(|it| name.strip_suffix(it));
        let mut names = of_histogram.into_iter().flatten().chain([name]);
        let is_known = names.any(|it| reference.contains(&format!("| `{it}` |")));
        assert!(is_known, "there is no metric {name}");
    }
    sum
}

/// Sum of the series of a metric in the Prometheus text format.
pub fn sum_series(text: &str, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
    let wanted: Vec<_> = labels
        .iter()
        .map(|(key, value)| format!("{key}=\"{value}\""))
        .collect();
    text.lines()
        .filter_map(|line| line.strip_prefix(name))
        .filter_map(|rest| match rest.strip_prefix('{') {
            Some(labelled) => labelled.rsplit_once("} "),
            None => rest.strip_prefix(' ').map(|value| ("", value)),
        })
        .filter(|(labels, _)| wanted.iter().all(|label| labels.contains(label.as_str())))
        .filter_map(|(_, value)| value.split(' ').next()?.parse::<f64>().ok())
        .reduce(|sum, value| sum + value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_read_with_and_without_labels() {
        let text = "# TYPE torc_a gauge\ntorc_a 3\ntorc_ab 9\ntorc_b{x=\"1\",y=\"2\"} 4\ntorc_b{x=\"1\",y=\"3\"} 5.5 1700\n";
        assert_eq!(sum_series(text, "torc_a", &[]), Some(3.0));
        assert_eq!(sum_series(text, "torc_b", &[]), Some(9.5));
        assert_eq!(sum_series(text, "torc_b", &[("y", "2")]), Some(4.0));
        assert_eq!(sum_series(text, "torc_b", &[("x", "2")]), None);
        assert_eq!(sum_series(text, "torc_c", &[]), None);
    }

    #[test]
    #[should_panic = "there is no metric torc_hints_wait"]
    fn only_a_known_metric_may_be_missing() {
        assert_eq!(series("", "torc_hints_waiting", &[]), None);
        series("", "torc_hints_wait", &[]);
    }
}
