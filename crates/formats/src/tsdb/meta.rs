//! The file `meta.json`, with the section that Thanos and Mimir add.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::BlockError;

/// What a block says of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Meta {
    /// Its id.
    pub ulid: String,
    /// No sample is older, ms.
    pub min_time: i64,
    /// All samples are older, ms.
    pub max_time: i64,
    /// Whether a compaction has left it to be deleted.
    pub is_deletable: bool,
    /// The ids of the uncompacted blocks that it was made of; its own if it states none.
    pub sources: Vec<String>,
    /// Thanos's external labels, or Mimir's internal ones.
    pub labels: BTreeMap<String, String>,
    /// The resolution that Thanos has downsampled it to, ms; 0 for raw samples.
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
    /// Parses the whole file.
    pub fn parse(json: &[u8]) -> Result<Self, BlockError> {
        let file: File = serde_json::from_slice(json).map_err(|error| BlockError::Meta(error.to_string()))?;
        if file.version != 1 {
            return Err(BlockError::Unsupported { what: "block version", number: file.version });
        }
        if file.max_time < file.min_time {
            return Err(BlockError::Meta("maxTime is before minTime".to_owned()));
        }
        let thanos = file.thanos.unwrap_or_default();
        let sources = file.compaction.sources.filter(|sources| !sources.is_empty());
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
