//! Provides the web UI with its files, settings and dashboards. Dashboards are read on request: a
//! broken one never blocks a reload.

use std::sync::Arc;
use std::time::Duration;

use api::{DashboardFile, UiSource};
use config::{DashboardConfigMaps, UiConfig};
use discovery::kubernetes::ApiClient;
use http_client::api::{ApiError, percent_encode};
use model::Failure;
use model::seam::BoxFuture;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::Instant;

/// How long the dashboards read from Kubernetes ConfigMaps are cached.
const MAX_AGE: Duration = Duration::from_secs(15);

struct Ui {
    config: Arc<dyn Fn() -> UiConfig + Send + Sync>,
    config_map_cache: Mutex<Option<(Instant, Vec<DashboardFile>)>>,
}

pub(super) fn new_web_ui_content_provider(
    config: Arc<dyn Fn() -> UiConfig + Send + Sync>,
) -> Arc<dyn UiSource> {
    Arc::new(Ui {
        config,
        config_map_cache: Mutex::default(),
    })
}

impl UiSource for Ui {
    fn html_document(&self) -> &'static str {
        web_ui::DOCUMENT.as_str()
    }

    fn static_assets(&self) -> &'static [(&'static str, &'static str, &'static str)] {
        web_ui::FILES
    }

    fn assets_version(&self) -> &'static str {
        web_ui::VERSION.as_str()
    }

    fn to_safe_html(
        &self,
        text: &str,
        is_html: bool,
        budget: &model::seam::QueryBudget,
    ) -> Result<Result<String, String>, Failure> {
        web_ui::to_safe_html(text, is_html, |bytes| budget.charge_memory(bytes as u64))
    }

    fn ui_settings(&self) -> Value {
        json!((self.config)())
    }

    fn documentation_page(&self, page: &str) -> Option<&'static str> {
        web_ui::find_documentation_page_markdown(page)
    }

    fn load_dashboards(&self) -> BoxFuture<'_, Result<Vec<DashboardFile>, Failure>> {
        Box::pin(async move {
            let mut config = (self.config)();
            let config_maps = config.config_maps.take();
            let files = tokio::task::spawn_blocking(move || config.read_dashboard_files()).await;
            let mut files = files.map_err(|error| Failure::internal(error.to_string()))?;
            if let Some(config) = config_maps {
                files.extend(self.dashboards_from_config_maps(&config).await);
            }
            Ok(files)
        })
    }
}

impl Ui {
    async fn dashboards_from_config_maps(
        &self,
        config: &DashboardConfigMaps,
    ) -> Vec<DashboardFile> {
        let mut cache = self.config_map_cache.lock().await;
        if let Some((_, files)) = cache.as_ref().filter(|(at, _)| at.elapsed() < MAX_AGE) {
            return files.clone();
        }

        let mut files = Vec::new();
        for namespace in if config.namespaces.is_empty() {
            vec![String::new()]
        } else {
            config.namespaces.clone()
        } {
            match list_dashboards(config, &namespace).await {
                Ok(found) => files.extend(found),
                Err(error) => {
                    // Keep the cached dashboards, because they are needed most while the Kubernetes
                    // API server is down.
                    tracing::warn!(%error, "failed to list the ConfigMaps with dashboards; keeping the last known ones");
                    let prefix = if namespace.is_empty() {
                        String::new()
                    } else {
                        format!("ConfigMap {namespace}/")
                    };
                    let cached = cache.iter().flat_map(|(_, files)| files);
                    files.extend(
                        cached
                            .filter(|file| file.text.is_ok() && file.source.starts_with(&prefix))
                            .cloned(),
                    );
                    files.push(DashboardFile {
                        source: "ConfigMaps".into(),
                        text: Err(error.to_string()),
                    });
                }
            }
        }

        cache.insert((Instant::now(), files)).1.clone()
    }
}

async fn list_dashboards(
    config: &DashboardConfigMaps,
    namespace: &str,
) -> Result<Vec<DashboardFile>, ApiError> {
    let scope = if namespace.is_empty() {
        String::new()
    } else {
        format!("/namespaces/{}", percent_encode(namespace))
    };
    let path = format!(
        "/api/v1{scope}/configmaps?labelSelector={}",
        percent_encode(&config.selector)
    );
    let list = ApiClient::new(&config.access)?.get(&path).await?;

    let mut files = Vec::new();
    for item in list["items"].as_array().into_iter().flatten() {
        let [namespace, name] =
            ["namespace", "name"].map(|key| item["metadata"][key].as_str().unwrap_or_default());
        for field in ["data", "binaryData"] {
            files.extend(
                item[field]
                    .as_object()
                    .into_iter()
                    .flatten()
                    .map(|(key, value)| {
                        let text = value
                            .as_str()
                            .filter(|_| field == "data" && key.ends_with(".json"));
                        let text = text
                            .map(Arc::from)
                            .ok_or_else(|| "only keys of data that end in .json are read".into());
                        DashboardFile {
                            source: format!("ConfigMap {namespace}/{name}/{key}"),
                            text,
                        }
                    }),
            );
        }
    }
    Ok(files)
}
