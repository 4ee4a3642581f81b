//! Encodes metrics in the Prometheus text format.

use std::collections::BTreeMap;

use base::metrics::{Family, Kind, Value};
use prometheus::{TextEncoder, proto};

/// Returns the body of `/metrics`. Merges families of the same name and omits those without samples.
pub fn encode_metrics(families: &[Family]) -> String {
    let mut by_name = BTreeMap::<&str, Vec<&Family>>::new();
    for family in families.iter().filter(|family| !family.samples.0.is_empty()) {
        by_name.entry(&family.name).or_default().push(family);
    }
    by_name.values().map(|parts| encode_family(parts)).collect()
}

fn encode_family(parts: &[&Family]) -> String {
    let samples = || parts.iter().flat_map(|part| part.samples.0.iter().map(|sample| (&part.labels, sample)));
    let mut family = proto::MetricFamily::default();
    family.set_name(parts[0].name.clone());
    family.set_help(parts[0].help.to_owned());
    family.set_field_type(match parts[0].kind {
        Kind::Counter => proto::MetricType::COUNTER,
        Kind::Gauge => proto::MetricType::GAUGE,
        Kind::Histogram => proto::MetricType::HISTOGRAM,
    });
    family.set_metric(samples().map(|(names, (labels, value))| to_metric(names, labels, value)).collect());
    let text = TextEncoder.encode_to_string(&[family]).expect("the family has a name and samples");
    if parts[0].kind == Kind::Histogram {
        return text;
    }
    // The encoder rounds integers to `f64`, but a TSO timestamp needs all 64 bits. HELP and TYPE precede the samples.
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    for (line, (_, (_, value))) in lines[2..].iter_mut().zip(samples()) {
        let exact = match value {
            Value::Integer(integer) => integer.to_string(),
            Value::Float(float) => float.to_string(),
            Value::Histogram(..) => continue,
        };
        if let Some(space) = line.rfind(' ') {
            line.replace_range(space + 1.., &exact);
        }
    }
    lines.join("\n") + "\n"
}

fn to_metric(names: &[&str], labels: &[String], value: &Value) -> proto::Metric {
    let pair = |(name, label): (&&str, &String)| {
        let mut pair = proto::LabelPair::default();
        pair.set_name((*name).to_owned());
        pair.set_value(label.clone());
        pair
    };
    let mut metric = proto::Metric::from_label(names.iter().zip(labels).map(pair).collect());
    if let Value::Histogram(buckets, count, sum) = value {
        let bucket = |&(bound, count): &(f64, u64)| {
            let mut bucket = proto::Bucket::default();
            bucket.set_upper_bound(bound);
            bucket.set_cumulative_count(count);
            bucket
        };
        let mut histogram = proto::Histogram::default();
        histogram.set_bucket(buckets.iter().map(bucket).collect());
        histogram.set_sample_count(*count);
        histogram.set_sample_sum(*sum);
        metric.set_histogram(histogram);
    }
    metric
}

#[cfg(test)]
mod tests {
    use base::metrics::Samples;

    base::metrics! {
        const TABLE("x_", ["core"]) = |value: u64| {
            Counter calls_total["kind"] "Calls." = Samples::labelled([(["a\"b"], *value % 10)]);
            Gauge empty["kind"] "No samples." = Samples::labelled((0..0).map(|kind| ([kind], *value)));
            Gauge ts "A timestamp." = *value;
        }
    }

    #[test]
    fn each_family_appears_once_with_help_type_and_exact_values() {
        let families = [TABLE.read(&7, &["0"]), TABLE.read(&u64::MAX, &["1"])].concat();
        let expected = r#"# HELP x_calls_total Calls.
# TYPE x_calls_total counter
x_calls_total{core="0",kind="a\"b"} 7
x_calls_total{core="1",kind="a\"b"} 5
# HELP x_ts A timestamp.
# TYPE x_ts gauge
x_ts{core="0"} 7
x_ts{core="1"} 18446744073709551615
"#;
        assert_eq!(super::encode_metrics(&families), expected);
    }
}
