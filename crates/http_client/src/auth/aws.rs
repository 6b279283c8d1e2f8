//! AWS credentials: from the configuration, or from the default chain of AWS's own tools, in this order: the environment, a
//! profile, a web identity token, the container's host, the instance role.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};

use super::environment::{Environment, read};
use super::sigv4::{SigningInput, sign};
use crate::api::{Api, ApiError, Request, escape, query, text};
use crate::secret::Secret;
use crate::xml;

/// Where a machine asks who it is, and a container its host.
const METADATA: &str = "http://169.254.169.254";
const CONTAINER_HOST: &str = "http://169.254.170.2";
/// Keys that expire are used for so long; the shortest ones are good for 15 minutes.
const LIFETIME: Duration = Duration::from_secs(600);

/// The variables that are looked at.
const VARIABLES: [&str; 17] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_PROFILE",
    "AWS_SHARED_CREDENTIALS_FILE",
    "AWS_CONFIG_FILE",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_ROLE_ARN",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    "AWS_EC2_METADATA_SERVICE_ENDPOINT",
    "AWS_ENDPOINT_URL_STS",
    "HOME",
];

/// The server of `service` in `region`.
pub fn default_endpoint(service: &str, region: &str) -> String {
    let country = if region.starts_with("cn-") { ".cn" } else { "" };
    format!("https://{service}.{region}.amazonaws.com{country}")
}

/// Who asks, and where.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Account {
    /// The region; empty = as the environment, a profile or the machine says.
    pub region: String,
    /// Asked instead of the region's own server; may be empty.
    pub endpoint: String,
    /// An access key with its secret.
    pub keys: Option<(Secret, Secret)>,
    /// The profile with the keys; may be empty.
    pub profile: String,
    /// A role to take on; may be empty.
    pub role_arn: String,
    /// What the role's owner wants to be told; may be empty.
    pub external_id: String,
    /// What the environment says.
    pub environment: Environment,
}

/// Keys that sign requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    pub(super) id: String,
    pub(super) secret: Secret,
    pub(super) token: Option<Secret>,
}

impl Keys {
    fn new(id: &str, secret: &str, token: &str) -> Self {
        let token = (!token.is_empty()).then(|| Secret::new(token));
        Self { id: id.to_owned(), secret: Secret::new(secret), token }
    }

    /// From an answer, whose names differ from service to service.
    fn read(value: &Value, token: &str) -> Result<Self, ApiError> {
        let part = |name: &str| text(&value[name]);
        let (id, secret) = (part("AccessKeyId"), part("SecretAccessKey"));
        if id.is_empty() || secret.is_empty() {
            return Err(ApiError::other("the response of the credentials service contains no keys"));
        }
        Ok(Self::new(&id, &secret, &part(token)))
    }
}

impl Account {
    /// An account that also looks at the environment.
    pub fn new(look_up: &dyn Fn(&str) -> Option<String>) -> Self {
        Self { environment: Environment::of(&VARIABLES, look_up), ..Self::default() }
    }

    fn variable(&self, name: &str) -> &str {
        self.environment.get(name)
    }

    fn profile(&self) -> &str {
        let named = [&*self.profile, self.variable("AWS_PROFILE"), "default"];
        named.into_iter().find(|name| !name.is_empty()).unwrap_or_default()
    }

    /// The configured region, or that of the environment, the profile or the instance.
    pub async fn region(&self, api: &Api) -> Result<String, ApiError> {
        let known = [&*self.region, self.variable("AWS_REGION"), self.variable("AWS_DEFAULT_REGION")];
        if let Some(region) = known.into_iter().find(|region| !region.is_empty()) {
            return Ok(region.to_owned());
        }
        if let Some(region) = self.of_profile().await?.remove("region") {
            return Ok(region);
        }
        let region = self.metadata(api, "placement/region").await;
        region.map_err(|error| ApiError::other(format!("could not determine AWS region: {error}")))
    }

    /// Keys that are good for some minutes at least.
    pub async fn keys(&self, api: &Api, region: &str) -> Result<Keys, ApiError> {
        let kept = api.kept(async {
            let mut keys = self.own_keys(api, region).await?;
            if !self.role_arn.is_empty() {
                let mut fields = vec![("Action", "AssumeRole"), ("RoleArn", &*self.role_arn)];
                if !self.external_id.is_empty() {
                    fields.push(("ExternalId", &self.external_id));
                }
                keys = self.take_role(api, region, &fields, Some(&keys)).await?;
            }
            let token = keys.token.as_ref().map_or("", Secret::expose);
            Ok((json!([keys.id, keys.secret.expose(), token]), LIFETIME))
        });
        let kept = kept.await?;
        Ok(Keys::new(&text(&kept[0]), &text(&kept[1]), &text(&kept[2])))
    }

    async fn own_keys(&self, api: &Api, region: &str) -> Result<Keys, ApiError> {
        if let Some((id, secret)) = &self.keys {
            return Ok(Keys::new(id.expose(), secret.expose(), ""));
        }
        let of_environment = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
        let [id, secret, token] = of_environment.map(|name| self.variable(name));
        if !id.is_empty() && self.profile.is_empty() {
            return Ok(Keys::new(id, secret, token));
        }
        let profile = self.of_profile().await?;
        let part = |name: &str| profile.get(name).map_or("", String::as_str);
        if !part("aws_access_key_id").is_empty() {
            let token = part("aws_session_token");
            return Ok(Keys::new(part("aws_access_key_id"), part("aws_secret_access_key"), token));
        }
        if !self.profile.is_empty() {
            return Err(ApiError::other(format!("profile {:?} has no access key", self.profile)));
        }
        let (file, role) = (self.variable("AWS_WEB_IDENTITY_TOKEN_FILE"), self.variable("AWS_ROLE_ARN"));
        if !file.is_empty() {
            let token = read(Path::new(file)).await?;
            let fields = [
                ("Action", "AssumeRoleWithWebIdentity"),
                ("RoleArn", role),
                ("WebIdentityToken", token.trim()),
            ];
            return self.take_role(api, region, &fields, None).await;
        }
        if let Some(keys) = self.of_container(api).await? {
            return Ok(keys);
        }
        let roles = self.metadata(api, "iam/security-credentials/").await;
        let role = roles.map_err(|error| ApiError::other(format!("found no AWS credentials: {error}")))?;
        let role = role.lines().next().unwrap_or_default().trim().to_owned();
        let keys = self.metadata(api, &format!("iam/security-credentials/{role}")).await?;
        Keys::read(&serde_json::from_str(&keys).unwrap_or_default(), "Token")
    }

    /// What the files of Amazon's tools say of the profile; nothing when there are none.
    async fn of_profile(&self) -> Result<BTreeMap<String, String>, ApiError> {
        let home = self.variable("HOME");
        let files = [
            ("AWS_CONFIG_FILE", "config", format!("[profile {}]", self.profile())),
            ("AWS_SHARED_CREDENTIALS_FILE", "credentials", format!("[{}]", self.profile())),
        ];
        let mut found = BTreeMap::new();
        for (variable, name, head) in files {
            let path = match self.variable(variable) {
                "" if home.is_empty() => continue,
                "" => PathBuf::from(home).join(".aws").join(name),
                file => PathBuf::from(file),
            };
            let content = match tokio::fs::read_to_string(&path).await {
                Ok(content) => content,
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                Err(error) => return Err(ApiError::other(format!("{}: {error}", path.display()))),
            };
            // The default profile is called by its name alone in both files.
            let plain = format!("[{}]", self.profile());
            let mut within = false;
            for line in content.lines().map(str::trim) {
                if line.starts_with('[') {
                    within =
                        line == head || (line == plain && (name == "credentials" || plain == "[default]"));
                } else if let Some((key, value)) = line.split_once('=').filter(|_| within) {
                    found.insert(key.trim().to_owned(), value.trim().to_owned());
                }
            }
        }
        Ok(found)
    }

    async fn take_role(
        &self,
        api: &Api,
        region: &str,
        fields: &[(&str, &str)],
        keys: Option<&Keys>,
    ) -> Result<Keys, ApiError> {
        let endpoint = match self.variable("AWS_ENDPOINT_URL_STS") {
            "" => default_endpoint("sts", region),
            given => given.trim_end_matches('/').to_owned(),
        };
        let common = [("Version", "2011-06-15"), ("RoleSessionName", "isobar")];
        let body = query(fields.iter().copied().chain(common));
        let (url, content_type) =
            (format!("{endpoint}/"), "application/x-www-form-urlencoded; charset=utf-8");
        let mut request = Request::post(&url, content_type, body.clone());
        if let Some(keys) = keys {
            let headers = [("content-type", content_type)];
            let signed = SigningInput { method: "POST", url: &url, headers: &headers, body: body.as_bytes() };
            for (name, value) in sign(&signed, keys, (region, "sts"), api.now_ms()) {
                request = request.header(name, &value)?;
            }
        }
        let answer = api.send(request).await?;
        let answer = xml::parse(&String::from_utf8_lossy(&answer.body)).map_err(ApiError::other)?;
        let credentials =
            answer.as_object().into_iter().flatten().find_map(|(_, result)| result.get("Credentials"));
        Keys::read(credentials.unwrap_or(&Value::Null), "SessionToken")
    }

    async fn of_container(&self, api: &Api) -> Result<Option<Keys>, ApiError> {
        let relative = self.variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI");
        let url = match self.variable("AWS_CONTAINER_CREDENTIALS_FULL_URI") {
            "" if relative.is_empty() => return Ok(None),
            "" => format!("{CONTAINER_HOST}{relative}"),
            full => full.to_owned(),
        };
        let token = match self.variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE") {
            "" => self.variable("AWS_CONTAINER_AUTHORIZATION_TOKEN").to_owned(),
            file => read(Path::new(file)).await?,
        };
        let mut request = Request::get(url);
        if !token.is_empty() {
            request = request.header("authorization", token.trim())?;
        }
        Keys::read(&api.json(request).await?, "Token").map(Some)
    }

    /// What the machine's own service says of `path`.
    async fn metadata(&self, api: &Api, path: &str) -> Result<String, ApiError> {
        let server = match self.variable("AWS_EC2_METADATA_SERVICE_ENDPOINT") {
            "" => METADATA,
            given => given.trim_end_matches('/'),
        };
        let session = Request::put(format!("{server}/latest/api/token"));
        let session = api.send(session.header("x-aws-ec2-metadata-token-ttl-seconds", "300")?).await?;
        let session = String::from_utf8_lossy(&session.body).into_owned();
        let request = Request::get(format!("{server}/latest/meta-data/{}", escape_path(path)));
        let answer = api.send(request.header("x-aws-ec2-metadata-token", &session)?).await?;
        Ok(String::from_utf8_lossy(&answer.body).into_owned())
    }
}

fn escape_path(path: &str) -> String {
    path.split('/').map(escape).collect::<Vec<_>>().join("/")
}
