//! Selects the environment variables that configure an object store.
//!
//! The `object_store` crate also accepts names without a prefix, such as `TOKEN` and `ENDPOINT`. Those
//! usually belong to other programs, and would leak a secret or redirect the backup.

use std::ffi::OsString;

/// Returns the variables with a cloud provider's prefix. Each provider ignores the other providers' prefixes.
pub(super) fn provider_settings(
    variables: impl IntoIterator<Item = (OsString, OsString)>,
) -> impl Iterator<Item = (String, String)> {
    variables.into_iter().filter_map(|(name, value)| {
        let name = name.into_string().ok()?;
        let has_prefix = ["AWS_", "GOOGLE_", "AZURE_"]
            .iter()
            .any(|prefix| name.starts_with(prefix));
        // Azure itself sets this variable for a managed identity.
        (has_prefix || name == "IDENTITY_ENDPOINT").then_some((name, value.into_string().ok()?))
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt as _;

    use super::*;

    #[test]
    fn object_store_ignores_unrelated_environment_variables() {
        let own = [
            "AWS_ENDPOINT",
            "GOOGLE_APPLICATION_CREDENTIALS",
            "AZURE_CLIENT_ID",
            "IDENTITY_ENDPOINT",
        ];
        let unrelated = [
            "TOKEN",
            "ENDPOINT",
            "REGION",
            "TIMEOUT",
            "PROXY_URL",
            "SERVICE_ACCOUNT",
            "aws_token",
        ];
        let names = own.into_iter().chain(unrelated).map(OsString::from);
        let names = names.chain([OsString::from_vec(vec![0xff])]);
        let settings = provider_settings(names.map(|name| (name, "value".into())));
        assert_eq!(settings.map(|(name, _)| name).collect::<Vec<_>>(), own);
    }
}
