//! The file `meta.json`, with the section that Thanos and Mimir add.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::BlockError;

/// The metadata of a Prometheus TSDB block, from its `meta.json`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Meta {
    /// The ULID that identifies the block.
    pub ulid: String,
    /// The inclusive lower bound of the block's timestamps, in milliseconds.
    pub min_time: i64,
    /// The exclusive upper bound of the block's timestamps, in milliseconds.
    pub max_time: i64,
    /// Whether compaction has marked the block for deletion.
    pub is_deletable: bool,
    /// The ids of the uncompacted blocks that this block was built from, or its own id if it lists
    /// none.
    pub sources: Vec<String>,
    /// Thanos's external labels, or Mimir's internal ones.
    pub labels: BTreeMap<String, String>,
    /// The Thanos downsampling resolution in milliseconds, or 0 for raw samples.
    pub resolution: i64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct File {
    version: u64,
    ulid: String,
    min_time: i64,
    max_time: i64,
    #[serde(default)]
    compaction: Compaction,
    thanos: Option<Thanos>,
}

#[derive(Default, Deserialize)]
struct Compaction {
    #[serde(default)]
    deletable: bool,
    sources: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
struct Thanos {
    labels: Option<BTreeMap<String, String>>,
    #[serde(default)]
    downsample: Downsample,
}

#[derive(Default, Deserialize)]
struct Downsample {
    #[serde(default)]
    resolution: i64,
}

impl Meta {
    /// Parses and validates the contents of a block's `meta.json`.
    pub fn parse(json: &[u8]) -> Result<Self, BlockError> {
        let file: File =
            serde_json::from_slice(json).map_err(|error| BlockError::Meta(error.to_string()))?;
        if file.version != 1 {
            return Err(BlockError::Unsupported {
                what: "block version",
                number: file.version,
            });
        }
        if file.max_time < file.min_time {
            return Err(BlockError::Meta("maxTime is before minTime".to_owned()));
        }

        let thanos = file.thanos.unwrap_or_default();
        let sources = file
            .compaction
            .sources
            .filter(|sources| !sources.is_empty());
        Ok(Self {
            sources: sources.unwrap_or_else(|| vec![file.ulid.clone()]),
            ulid: file.ulid,
            min_time: file.min_time,
            max_time: file.max_time,
            is_deletable: file.compaction.deletable,
            labels: thanos.labels.unwrap_or_default(),
            resolution: thanos.downsample.resolution,
        })
    }
}
