//! The encodings of scrape targets and their metadata.

use super::Wire;
use crate::seam::TargetStatus;
use crate::{MetricKind, MetricMetadata};

const HEALTH_NAMES: [&str; 3] = ["unknown", "up", "down"];

impl Wire for TargetStatus {
    fn write_to(&self, out: &mut Vec<u8>) {
        self.discovered_labels.write_to(out);
        self.labels.write_to(out);
        let texts = [
            &self.scrape_pool,
            &self.scrape_url,
            &self.global_url,
            &self.last_error,
            &self.last_warning,
            &self.node_reason,
        ];
        texts.into_iter().for_each(|text| text.write_to(out));
        (self.last_scrape_ms, self.last_scrape_duration).write_to(out);
        (self.interval_ms, self.timeout_ms).write_to(out);
        (HEALTH_NAMES
            .iter()
            .position(|health| *health == self.health)
            .unwrap_or(0) as u8)
            .write_to(out);
    }

    fn read_from(input: &mut &[u8]) -> Option<Self> {
        let (discovered_labels, labels) = Wire::read_from(input)?;
        let (scrape_pool, scrape_url, global_url) = Wire::read_from(input)?;
        let (last_error, last_warning, node_reason) = Wire::read_from(input)?;
        let (last_scrape_ms, last_scrape_duration) = Wire::read_from(input)?;
        let (interval_ms, timeout_ms) = Wire::read_from(input)?;
        let health = HEALTH_NAMES.get(usize::from(u8::read_from(input)?))?;

        Some(Self {
            discovered_labels,
            labels,
            scrape_pool,
            scrape_url,
            global_url,
            last_error,
            last_warning,
            last_scrape_ms,
            last_scrape_duration,
            health,
            interval_ms,
            timeout_ms,
            node: String::new(),
            node_reason,
        })
    }
}

impl Wire for MetricMetadata {
    fn write_to(&self, out: &mut Vec<u8>) {
        (self.kind as u8).write_to(out);
        [&self.family, &self.help, &self.unit]
            .into_iter()
            .for_each(|text| text.write_to(out));
    }

    fn read_from(input: &mut &[u8]) -> Option<Self> {
        let kind = MetricKind::from_number(u64::from(u8::read_from(input)?));
        let (family, help, unit) = Wire::read_from(input)?;
        Some(Self {
            family,
            kind,
            help,
            unit,
        })
    }
}
