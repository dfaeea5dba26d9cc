//! Configures the client of an object store from its URL and the provider's environment variables.
//!
//! The `object_store` crate silently rewrites some URLs and panics on some values, so both are checked here.

use std::{collections::BTreeMap, env, error::Error, fs, str::FromStr, sync::Arc};

use object_store::{
    Certificate, ClientOptions, ObjectStore, ObjectStoreScheme, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum},
    azure::{AzureConfigKey, MicrosoftAzureBuilder},
    gcp::{GoogleCloudStorageBuilder, GoogleConfigKey},
    path::Path,
};
use reqwest::Url;

type ConfigResult<T> = Result<T, Box<dyn Error>>;

const URL_SYNTAX_HELP: &str = "expected s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH, without \
    ?, #, %, \\, // or dots as a directory. The address of an S3 server belongs in AWS_ENDPOINT_URL";

/// Returns the client for a URL, and the URL's path within its bucket. Sends no request.
pub(super) fn build_client(text: &str) -> ConfigResult<(Arc<dyn ObjectStore>, Path)> {
    // The HTTP client brings no crypto provider of its own. An error only means that one is installed.
    let _ = quorate_client::transport::crypto_provider().install_default();
    let (scheme, prefix) = parse_url(text).ok_or(URL_SYNTAX_HELP)?;
    // `cloud_retry` replaces the library's retries, and its limit on the duration of a transfer.
    let mut options = ClientOptions::new().with_timeout_disabled();
    let no_retries = RetryConfig { max_retries: 0, ..RetryConfig::default() };
    // The builders have the same methods, but no common trait.
    macro_rules! build {
        ($builder:expr, $variables:expr) => {{
            let variables = $variables;
            let build = |options| {
                let mut builder = $builder.with_client_options(options);
                for (name, value) in &variables {
                    builder = builder.with_config(name.to_lowercase().parse()?, value);
                }
                builder.with_url(text).with_retry(no_retries.clone()).build()
            };
            // A container may have no system certificates, which plain HTTP does not need.
            let store = build(options.clone())
                .or_else(|_| build(options.with_no_system_certificates(true)));
            Arc::new(
                store.map_err(|error| add_env_var_name_to_error(error.to_string(), &variables))?,
            )
        }};
    }
    let store: Arc<dyn ObjectStore> = if scheme == ObjectStoreScheme::AmazonS3 {
        if let Some(path) = non_empty_env_var("AWS_CA_BUNDLE") {
            let bundle =
                read_ca_bundle(&path).map_err(|error| format!("AWS_CA_BUNDLE: {path}: {error}"))?;
            options = bundle.into_iter().fold(options, ClientOptions::with_root_certificate);
        }
        let builder = s3_builder(Url::parse(text)?.host_str().unwrap_or_default())?;
        build!(builder.clone(), provider_env_vars::<AmazonS3ConfigKey>("AWS_")?)
    } else if scheme == ObjectStoreScheme::GoogleCloudStorage {
        build!(GoogleCloudStorageBuilder::new(), provider_env_vars::<GoogleConfigKey>("GOOGLE_")?)
    } else if scheme == ObjectStoreScheme::MicrosoftAzure {
        build!(MicrosoftAzureBuilder::new(), provider_env_vars::<AzureConfigKey>("AZURE_")?)
    } else {
        return Err(URL_SYNTAX_HELP.into());
    };
    Ok((store, prefix))
}

/// Returns `None` if the URL is invalid, or if parsing would drop or change a part of it.
fn parse_url(text: &str) -> Option<(ObjectStoreScheme, Path)> {
    let url = Url::parse(text).ok()?;
    let (scheme, prefix) = ObjectStoreScheme::parse(&url).ok()?;
    let mut segments = text.split_once("://")?.1.trim_end_matches('/').split('/');
    let is_azure = scheme == ObjectStoreScheme::MicrosoftAzure;
    let is_literal = segments.next()?.split(|c| is_azure && c == '@').all(is_host_name)
        && segments.all(|segment| !matches!(segment, "" | "." | ".."))
        && !text.contains(|c: char| c.is_control() || "?#%\\".contains(c))
        && text.trim() == text;
    is_literal.then_some((scheme, prefix))
}

fn is_host_name(text: &str) -> bool {
    !text.starts_with('.') && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

fn s3_builder(bucket: &str) -> ConfigResult<AmazonS3Builder> {
    if non_empty_env_var("AWS_PROFILE").is_some()
        && non_empty_env_var("AWS_ACCESS_KEY_ID").is_none()
    {
        return Err("AWS_PROFILE is not supported; unset it, or set the variables that \
            `aws configure export-credentials --format env` prints"
            .into());
    }
    if non_empty_env_var("AWS_ENDPOINT")
        .zip(non_empty_env_var("AWS_ENDPOINT_URL"))
        .is_some_and(|(one, other)| one != other)
    {
        return Err("AWS_ENDPOINT and AWS_ENDPOINT_URL differ; unset one of them".into());
    }
    // In this style the library takes the bucket from the endpoint, and ignores the one in the URL.
    if let Some(style) = non_empty_env_var("AWS_VIRTUAL_HOSTED_STYLE_REQUEST")
        && ["1", "true", "on", "yes", "y"].contains(&style.to_lowercase().as_str())
        && let Some(endpoint) = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"]
            .into_iter()
            .find_map(non_empty_env_var)
        && !endpoint.contains(&format!("://{bucket}."))
    {
        let advice = format!("unset it, or use an endpoint such as https://{bucket}.HOST");
        return Err(format!("AWS_VIRTUAL_HOSTED_STYLE_REQUEST is set; {advice}").into());
    }
    // Not every S3-compatible store has bulk deletes.
    let builder = AmazonS3Builder::new().with_disable_bulk_delete(true);
    Ok(match non_empty_env_var("AWS_REQUEST_CHECKSUM_CALCULATION") {
        Some(when) if when.eq_ignore_ascii_case("when_required") => builder,
        // Object Lock rejects uploads without a checksum.
        _ => builder.with_checksum_algorithm(Checksum::SHA256),
    })
}

fn read_ca_bundle(path: &str) -> ConfigResult<Vec<Certificate>> {
    let bundle = Certificate::from_pem_bundle(&fs::read(path)?)?;
    if bundle.is_empty() {
        return Err("the file has no certificate in PEM format".into());
    }
    Ok(bundle)
}

fn non_empty_env_var(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the provider's variables. The library also accepts names without the prefix, such as `TOKEN`, but
/// those belong to other programs. Errors omit the value, which may be secret.
fn provider_env_vars<Key: FromStr>(prefix: &str) -> ConfigResult<BTreeMap<String, String>> {
    let mut variables = BTreeMap::new();
    for (name, value) in env::vars_os() {
        let name = name.to_string_lossy();
        // Azure itself sets IDENTITY_ENDPOINT for a managed identity.
        if !(name.starts_with(prefix) || name == "IDENTITY_ENDPOINT")
            || name.ends_with("_TIMEOUT")
            || name.to_lowercase().parse::<Key>().is_err()
        {
            continue;
        }
        let value = value.into_string().map_err(|_| format!("{name} is not valid UTF-8"))?;
        let is_json_or_pem =
            name.ends_with("SERVICE_ACCOUNT_KEY") || name.ends_with("_CERTIFICATE");
        let problem =
            if !is_json_or_pem && (value.contains(char::is_control) || value.trim() != value) {
                "contains a line break, or begins or ends with a space"
            } else if name.contains("_ENDPOINT")
                && !name.contains("_USE_")
                && !is_valid_endpoint_url(&value)
            {
                "must be a URL such as https://HOST:PORT"
            } else if name.ends_with("_REGION") && !is_host_name(&value) {
                "must be the name of a region, such as us-east-1"
            } else {
                variables.extend((!value.is_empty()).then(|| (name.into_owned(), value)));
                continue;
            };
        return Err(format!("{name} {problem}").into());
    }
    Ok(variables)
}

fn is_valid_endpoint_url(text: &str) -> bool {
    (text.starts_with("http://") || text.starts_with("https://"))
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-~:/[]".contains(c))
        && !text.contains(":///")
        && Url::parse(text).is_ok()
}

/// Adds the variable's name to an error of the library, which only quotes the value.
fn add_env_var_name_to_error(error: String, variables: &BTreeMap<String, String>) -> String {
    match variables.iter().find(|(_, value)| error.contains(&format!("{value:?}"))) {
        Some((name, _)) => format!("{name}: {error}"),
        None => format!("{error}; check the provider's variables, such as AWS_SECRET_ACCESS_KEY"),
    }
}
