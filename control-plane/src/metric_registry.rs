//! A Prometheus registry that can describe its metrics, for the generated metrics reference.
//!
//! `prometheus::Registry` lists only metrics that have a sample, so it omits most labelled metrics of an idle server.

use std::sync::Arc;

use parking_lot::Mutex;
use prometheus::core::Collector;
use prometheus::proto::{MetricFamily, MetricType};

/// The definition of one metric.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricDescription {
    pub name: String,
    /// The Prometheus type, such as `counter`.
    pub kind: &'static str,
    pub labels: Vec<String>,
    pub help: String,
}

/// One server's registered metrics. Clones share them.
#[derive(Clone, Default)]
pub struct Registry {
    collectors: prometheus::Registry,
    descriptions: Arc<Mutex<Vec<MetricDescription>>>,
}

impl Registry {
    pub fn new() -> Self {
        Registry::default()
    }

    /// # Errors
    /// Fails if the metric name is already registered.
    pub fn register(&self, collector: Box<dyn Collector>) -> Result<(), prometheus::Error> {
        // Only the descriptor has the label names, and only the family has the type.
        let described =
            collector
                .desc()
                .into_iter()
                .zip(collector.collect())
                .map(|(desc, family)| MetricDescription {
                    name: desc.fq_name.clone(),
                    kind: type_name(family.get_field_type()),
                    labels: desc.variable_labels.clone(),
                    help: desc.help.clone(),
                });
        let described: Vec<MetricDescription> = described.collect();
        self.collectors.register(collector)?;
        self.descriptions.lock().extend(described);
        Ok(())
    }

    /// Returns the current samples.
    pub fn gather(&self) -> Vec<MetricFamily> {
        self.collectors.gather()
    }

    /// Describes every registered metric, including those without samples.
    pub fn describe(&self) -> Vec<MetricDescription> {
        self.descriptions.lock().clone()
    }
}

fn type_name(kind: MetricType) -> &'static str {
    match kind {
        MetricType::COUNTER => "counter",
        MetricType::GAUGE => "gauge",
        MetricType::HISTOGRAM => "histogram",
        MetricType::SUMMARY => "summary",
        MetricType::UNTYPED => "untyped",
    }
}
