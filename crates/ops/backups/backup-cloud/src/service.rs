//! Builds the `object_store` client for a bucket URL. `object_store` can panic on a request with an invalid URL or header,
//! so every setting that ends up in either is validated here first.

use std::collections::BTreeMap;
use std::time::Duration;

use http::Uri;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use object_store::{ObjectStore, RetryConfig};

use crate::connector::{Connector, is_loopback};

const COMMON_OPTIONS: [&str; 3] = ["endpoint", "cacert", "insecure"];
const S3_OPTIONS: [&str; 3] = ["region", "path-style", "kms-key"];

const NAME_BYTES_MAX: usize = 255;

/// Retries per request. A few are enough, because the member also retries a failed backup as a whole.
const RETRIES_MAX: usize = 3;
/// How long after its start a request may still be retried. It is generous so that a long download can resume.
const RETRY_SPAN_MAX: Duration = Duration::from_secs(600);

struct Options<'a>(BTreeMap<&'a str, &'a str>);

/// A client, or what is wrong with the credentials or the CA file. Those change without anybody touching the member's
/// settings, so they must only fail its backups, and not its next start.
pub(crate) type Store = Result<Box<dyn ObjectStore>, String>;

/// Builds the client for a bucket URL. Returns the client and the path prefix within the bucket.
pub(crate) fn open(scheme: &str, path: &str, options: &str) -> Result<(Store, Path), String> {
    if path.contains(['@', ':']) {
        return Err(
            "the URL must not contain credentials or a port; use environment variables and ?endpoint="
                .to_owned(),
        );
    }
    let options = Options::parse(scheme, options)?;
    let allows_http = options.flag("insecure")? == Some(true);
    let ca_file = options.get("cacert").unwrap_or_default();
    let connector = check_variables(scheme).and_then(|()| Connector::new(ca_file, allows_http));
    let retry = RetryConfig {
        max_retries: RETRIES_MAX,
        retry_timeout: RETRY_SPAN_MAX,
        ..RetryConfig::default()
    };
    let mut parts = path.splitn(if scheme == "az" { 3 } else { 2 }, '/');
    let mut name = |what: &str| check_name(what, parts.next().unwrap_or_default());
    let store = match scheme {
        "s3" => {
            let builder = s3(name("bucket")?, &options)?.with_retry(retry);
            connector.and_then(|connector| boxed(builder.with_http_connector(connector).build()))
        }
        "gs" => {
            let mut builder = GoogleCloudStorageBuilder::from_env().with_bucket_name(name("bucket")?);
            if let Some(endpoint) = options.endpoint(None)? {
                builder = builder.with_base_url(&endpoint);
            }
            let builder = builder.with_retry(retry);
            connector.and_then(|connector| boxed(builder.with_http_connector(connector).build()))
        }
        _ => {
            let mut builder = MicrosoftAzureBuilder::from_env()
                .with_account(name("account")?)
                .with_container_name(name("container")?);
            if let Some(endpoint) = options.endpoint(builder.get_config_value(&AzureConfigKey::Endpoint))? {
                builder = builder.with_endpoint(endpoint);
            }
            let builder = builder.with_retry(retry);
            connector.and_then(|connector| boxed(builder.with_http_connector(connector).build()))
        }
    };
    let prefix = Path::parse(parts.next().unwrap_or_default())
        .map_err(|_| "the prefix has an empty or invalid part")?;
    Ok((store, prefix))
}

fn boxed(built: object_store::Result<impl ObjectStore>) -> Store {
    Ok(Box::new(built.map_err(|error| error.to_string())?))
}

fn s3(bucket: &str, options: &Options<'_>) -> Result<AmazonS3Builder, String> {
    // Not every S3-compatible service supports bulk deletion.
    let mut builder = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_disable_bulk_delete(true);
    let region = options
        .get("region")
        .map(str::to_owned)
        .or(builder.get_config_value(&AmazonS3ConfigKey::Region));
    if let Some(region) = region {
        builder = builder.with_region(check_name("region", &region)?);
    }
    if let Some(key) = options.get("kms-key") {
        builder = builder.with_sse_kms_encryption(key);
    }
    let variables = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    let endpoint = options.endpoint(variables.iter().find_map(|key| builder.get_config_value(key)))?;
    // AWS's wildcard certificates don't cover bucket names with dots, so those need path-style URLs too.
    let is_path_style = options
        .flag("path-style")?
        .unwrap_or(endpoint.is_some() || bucket.contains('.'));
    if let Some(mut endpoint) = endpoint {
        if !is_path_style {
            endpoint = endpoint.replacen("://", &format!("://{bucket}."), 1);
            options.check_endpoint(&endpoint)?;
        }
        builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint);
    }
    Ok(builder.with_virtual_hosted_style_request(!is_path_style))
}

fn check_name<'a>(what: &str, name: &'a str) -> Result<&'a str, String> {
    let fits_host =
        (1..=NAME_BYTES_MAX).contains(&name.len()) && url::Host::parse(&format!("{name}.example")).is_ok();
    match fits_host
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
    {
        true => Ok(name),
        false => Err(format!("the name of the {what} is missing or invalid")),
    }
}

/// Rejects credentials that contain control characters, such as the trailing line break that often comes from a file.
fn check_variables(scheme: &str) -> Result<(), String> {
    let names: &[&str] = match scheme {
        "s3" => &[
            "AWS_ACCESS_KEY_ID",
            "AWS_SECRET_ACCESS_KEY",
            "AWS_SESSION_TOKEN",
            "AWS_TOKEN",
        ],
        "gs" => &["GOOGLE_BEARER_TOKEN"],
        _ => &["AZURE_STORAGE_TOKEN"],
    };
    let is_invalid = |name: &&&str| std::env::var(name).is_ok_and(|value| value.contains(char::is_control));
    match names.iter().find(is_invalid) {
        Some(name) => Err(format!(
            "{name} contains a line break or another control character; remove it"
        )),
        None => Ok(()),
    }
}

impl<'a> Options<'a> {
    fn parse(scheme: &str, text: &'a str) -> Result<Options<'a>, String> {
        let known = [
            &COMMON_OPTIONS[..],
            if scheme == "s3" { &S3_OPTIONS } else { &[] },
        ]
        .concat();
        let pair = |option: &'a str| option.split_once('=').filter(|(name, _)| known.contains(name));
        let pairs: Option<_> = text.split_terminator('&').map(pair).collect();
        pairs.map(Options).ok_or_else(|| {
            format!(
                "the options are {}; credentials belong in environment variables",
                known.join(", ")
            )
        })
    }

    fn get(&self, name: &str) -> Option<&'a str> {
        self.0.get(name).copied()
    }

    fn flag(&self, name: &str) -> Result<Option<bool>, String> {
        self.get(name)
            .map(str::parse)
            .transpose()
            .map_err(|_| format!("{name} is true or false"))
    }

    /// The URL's `endpoint` option if it has one, and otherwise `variable`, which is the endpoint from the environment.
    fn endpoint(&self, variable: Option<String>) -> Result<Option<String>, String> {
        let Some(endpoint) = self.get("endpoint").or(variable.as_deref()) else {
            return Ok(None);
        };
        self.check_endpoint(endpoint)?;
        Ok(Some(endpoint.trim_end_matches('/').to_owned()))
    }

    fn check_endpoint(&self, endpoint: &str) -> Result<(), String> {
        let is_valid = !endpoint.contains(['@', '?', '#']) && url::Url::parse(endpoint).is_ok();
        let uri: Uri = endpoint.parse().ok().filter(|_| is_valid).unwrap_or_default();
        match uri.scheme_str() {
            Some("https") => Ok(()),
            Some("http") if is_loopback(&uri) || self.flag("insecure")? == Some(true) => Ok(()),
            Some("http") => {
                Err("the endpoint has no TLS; use https, or add the option insecure=true".to_owned())
            }
            _ => Err("the endpoint has the form https://host:port, without credentials".to_owned()),
        }
    }
}
