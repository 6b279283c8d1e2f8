//! Builds the tree of a document: expands aliases within limits, applies merge keys and rejects
//! duplicate keys.

use std::collections::{HashMap, HashSet};

use super::cursor::Mark;
use super::syntax::{Document, Id, Syntax, Tag};
use super::{
    Kind, MAX_DEPTH, MAX_NODES, Node, Version, YamlError, resolve, yaml_nesting_too_deep_error,
};

/// The number of values that YAML aliases may expand to regardless of their share of the document.
/// A tree of that size takes less than 100 MB.
const FREE_ALIASED_NODES: usize = 400_000;
/// The maximum total size of the scalars that aliases expand to.
const MAX_ALIASED_BYTES: usize = 64 << 20;

/// Configuration keys whose mapping values are combined, rather than replaced, when they override a
/// key from a YAML `<<` merge. This imitates go-yaml v2, which decodes both values into the same Go
/// struct or map without clearing it in between.
const ACCUMULATING_KEYS: [&str; 23] = [
    "attach_metadata",
    "attributes",
    "authorization",
    "basic_auth",
    "custom_fields",
    "details",
    "endpoint_params",
    "exp_annotations",
    "exp_labels",
    "headers",
    "http_headers",
    "match",
    "match_re",
    "metadata_config",
    "oauth2",
    "params",
    "proxy_connect_header",
    "queue_config",
    "source_match",
    "source_match_re",
    "target_match",
    "target_match_re",
    "tls_config",
];

pub(super) fn build_yaml_document_tree(
    document: &Document,
    version: Version,
) -> Result<Node, YamlError> {
    Expander {
        nodes: &document.nodes,
        version,
        node_count: 0,
        aliased_node_count: 0,
        aliased_bytes: 0,
    }
    .build_yaml_node_expanding_aliases(0, 0, None)
}

struct Expander<'a> {
    nodes: &'a [(Syntax, Mark)],
    version: Version,
    node_count: usize,
    aliased_node_count: usize,
    aliased_bytes: usize,
}

impl Expander<'_> {
    /// Builds the tree for node `id`. `alias` is the position of the outermost alias that is being
    /// expanded.
    fn build_yaml_node_expanding_aliases(
        &mut self,
        id: Id,
        depth: usize,
        alias: Option<Mark>,
    ) -> Result<Node, YamlError> {
        let (syntax, mark) = &self.nodes[id];
        if depth > MAX_DEPTH {
            return Err(yaml_nesting_too_deep_error(alias.unwrap_or(*mark)));
        }
        self.node_count += 1;
        if let Some(alias) = alias {
            self.count_node_against_alias_limits(syntax)
                .map_err(|message| alias.error_at_position(message))?;
        }

        let kind = match syntax {
            Syntax::Alias(target) => {
                self.build_yaml_node_expanding_aliases(*target, depth, alias.or(Some(*mark)))?
                    .kind
            }
            Syntax::Scalar { text, plain, tag } => {
                resolve::resolve_scalar(text, *plain, *tag, self.version)
                    .map_err(|message| mark.error_at_position(message))?
            }
            Syntax::Sequence(items) => {
                let mut list = Vec::with_capacity(items.len());
                for item in items {
                    list.push(self.build_yaml_node_expanding_aliases(*item, depth + 1, alias)?);
                }
                Kind::List(list)
            }
            Syntax::Mapping(pairs) => {
                Kind::Map(self.build_mapping_applying_merge_keys(pairs, depth + 1, alias)?)
            }
            Syntax::Open => Kind::Null,
        };
        Ok(Node {
            kind,
            line: mark.line as u64 + 1,
            column: mark.column as u64 + 1,
        })
    }

    fn count_node_against_alias_limits(&mut self, syntax: &Syntax) -> Result<(), &'static str> {
        self.aliased_node_count += 1;
        if let Syntax::Scalar { text, .. } = syntax {
            self.aliased_bytes += text.len();
        }
        // go-yaml limits the share of values that come from aliases: from 99% in a document of
        // 400,000 values down to 10% in one of 4 million.
        let share = 0.99 - 0.89 * ((self.node_count as f64 - 4e5) / 3.6e6).clamp(0.0, 1.0);
        let too_many = self.aliased_node_count > FREE_ALIASED_NODES
            && self.aliased_node_count as f64 > share * self.node_count as f64;
        if too_many || self.node_count > MAX_NODES || self.aliased_bytes > MAX_ALIASED_BYTES {
            return Err("document contains excessive aliasing");
        }
        Ok(())
    }

    fn is_merge_key(&self, id: Id) -> bool {
        match &self.nodes[id].0 {
            Syntax::Scalar { text, plain, tag } if text == "<<" => {
                matches!(tag, Some(Tag::Merge | Tag::NonSpecific)) || *plain && tag.is_none()
            }
            _ => false,
        }
    }

    fn build_mapping_applying_merge_keys(
        &mut self,
        pairs: &[(Id, Id)],
        depth: usize,
        alias: Option<Mark>,
    ) -> Result<Vec<(Node, Node)>, YamlError> {
        let mut explicit = Vec::with_capacity(pairs.len());
        // The mappings merged in with `<<`, each with the number of explicit keys before it. Later
        // mappings take precedence.
        let mut merged = Vec::new();

        for &(key, value) in pairs {
            if !self.is_merge_key(key) {
                explicit.push((
                    self.build_yaml_node_expanding_aliases(key, depth, alias)?,
                    self.build_yaml_node_expanding_aliases(value, depth, alias)?,
                ));
                continue;
            }
            let node = self.build_yaml_node_expanding_aliases(value, depth, alias)?;
            let sources = if let Kind::List(items) = node.kind {
                items
            } else {
                vec![node]
            };
            for source in sources.into_iter().rev() {
                match source.kind {
                    Kind::Map(entries) => merged.push((explicit.len(), entries)),
                    Kind::Null => {}
                    _ => {
                        return Err(source.error_at_node(
                            "map merge requires map or sequence of maps as the value",
                        ));
                    }
                }
            }
        }

        check_keys_are_unique_scalars(&explicit)?;
        if merged.is_empty() {
            return Ok(explicit);
        }

        let mut result = MappingMerger::new(self.version);
        let mut explicit = explicit.into_iter();
        let mut applied = 0;
        for (before, entries) in merged {
            // In go-yaml v2, a `<<` merge overrides the keys written before it. In go-yaml v3, the
            // mapping's explicit keys always win.
            if self.version == Version::V2 {
                result.extend(explicit.by_ref().take(before - applied));
                applied = before;
            }
            result.extend(entries);
        }
        result.extend(explicit);
        Ok(result.into_entries())
    }
}

fn check_keys_are_unique_scalars(pairs: &[(Node, Node)]) -> Result<(), YamlError> {
    let mut seen = HashSet::with_capacity(pairs.len());
    for (key, _) in pairs {
        let name = key
            .scalar_text()
            .ok_or_else(|| key.error_at_node("invalid map key: expected a scalar"))?;
        if key.kind != Kind::Null && !seen.insert(name) {
            return Err(key.error_at_node(format!(
                "duplicate mapping key: {}",
                model::text::truncate_for_message(name)
            )));
        }
    }
    Ok(())
}

type Entries = Vec<(Node, Node)>;

/// Builds a YAML mapping in which later keys override earlier ones.
struct MappingMerger {
    version: Version,
    /// Each key of the YAML mapping, its latest value, and the entries of its overridden values if
    /// the key combines them instead of replacing them (see [`ACCUMULATING_KEYS`]).
    pairs: Vec<(Node, Node, Entries)>,
    positions: HashMap<String, usize>,
}

impl MappingMerger {
    fn new(version: Version) -> Self {
        Self {
            version,
            pairs: Vec::new(),
            positions: HashMap::new(),
        }
    }

    fn extend(&mut self, pairs: impl IntoIterator<Item = (Node, Node)>) {
        for (key, value) in pairs {
            let name = key.scalar_text().unwrap_or_default();
            let Some(&index) = self.positions.get(name) else {
                self.positions.insert(name.to_owned(), self.pairs.len());
                self.pairs.push((key, value, Vec::new()));
                continue;
            };

            let accumulates = self.version == Version::V2 && ACCUMULATING_KEYS.contains(&name);
            let (last_key, last, earlier) = &mut self.pairs[index];
            match (&mut last.kind, &value.kind) {
                (Kind::Map(entries), Kind::Map(_)) if accumulates => earlier.append(entries),
                _ => earlier.clear(),
            }
            (*last_key, *last) = (key, value);
        }
    }

    fn into_entries(self) -> Vec<(Node, Node)> {
        let pair = |(key, mut value, earlier): (Node, Node, Vec<_>)| {
            if let (Kind::Map(entries), false) = (&mut value.kind, earlier.is_empty()) {
                let mut combined = Self::new(self.version);
                combined.extend(earlier);
                combined.extend(std::mem::take(entries));
                *entries = combined.into_entries();
            }
            (key, value)
        };
        self.pairs.into_iter().map(pair).collect()
    }
}
