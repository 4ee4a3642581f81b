//! The profiles of AWS's shared files. Errors quote nothing from them.

use std::collections::BTreeMap;

use configparser::ini::Ini;
use proto::backup::S3;

use crate::cloud::settings::Env;
use crate::{Error, ErrorKind, Result};

const DEFAULT: &str = "default";

const KEYS: [&str; 3] = ["aws_access_key_id", "aws_secret_access_key", "aws_session_token"];

/// Sources of credentials that need another program or a person.
const UNSUPPORTED: [&str; 5] =
    ["credential_process", "mfa_serial", "sso_session", "sso_start_url", "web_identity_token_file"];

/// Fills in the keys, role and region that `s3` lacks from its profile. The default profile need not exist.
pub(super) fn complete(s3: &mut S3, env: Env<'_>) -> Result<()> {
    let name = &name_of(s3, env)[..];
    let mut profile = load(name, env)?;
    if s3.region.is_empty() {
        s3.region = profile.remove("region").unwrap_or_default();
    }
    if let Some(role) = profile.remove("role_arn") {
        let source = profile
            .get("source_profile")
            .filter(|source| *source != name)
            .map(|source| load(source, env))
            .transpose()?;
        if !s3.role_arn.is_empty() || source.as_ref().is_some_and(|source| source.contains_key("role_arn")) {
            return Err(refused("leads to a chain of roles, which is not supported"));
        }
        (s3.role_arn, s3.external_id) = (role, profile.remove("external_id").unwrap_or_default());
        for key in ["role_session_name", "duration_seconds"].into_iter().filter(|key| profile.contains_key(*key)) {
            tracing::warn!(setting = key, "this setting of the AWS profile has no effect");
        }
        if profile.get("credential_source").is_some_and(|source| source == "Environment") {
            profile.extend(KEYS.into_iter().filter_map(|key| Some((key.to_owned(), env(&key.to_uppercase())?))));
        }
        profile = source.unwrap_or(profile);
    }
    [s3.access_key, s3.secret_access_key, s3.session_token] = KEYS.map(|key| profile.remove(key).unwrap_or_default());
    if s3.access_key.is_empty() && !s3.profile.is_empty() && !profile.contains_key("credential_source") {
        return Err(refused("has no keys"));
    }
    Ok(())
}

/// Returns the profile's endpoint; empty if it has none. A profile that cannot be used matters only to [`complete`].
pub(super) fn endpoint(s3: &S3, env: Env<'_>) -> Result<String> {
    let mut profile = load(&name_of(s3, env), env).unwrap_or_default();
    if profile.contains_key("services") {
        return Err(refused("names a section of services, which is not read; give the S3 endpoint in the URL"));
    }
    Ok(profile.remove("endpoint_url").unwrap_or_default())
}

fn name_of(s3: &S3, env: Env<'_>) -> String {
    Some(s3.profile.clone()).filter(|name| !name.is_empty()).or_else(|| env("AWS_PROFILE")).unwrap_or(DEFAULT.into())
}

/// Returns the settings of a profile. Those of the credentials file win.
fn load(name: &str, env: Env<'_>) -> Result<BTreeMap<String, String>> {
    let mut found: Option<BTreeMap<String, String>> = None;
    for (variable, file) in [("AWS_CONFIG_FILE", "config"), ("AWS_SHARED_CREDENTIALS_FILE", "credentials")] {
        let explicit = env(variable);
        let Some(path) = explicit.clone().or_else(|| Some(format!("{}/.aws/{file}", env("HOME")?))) else { continue };
        let text = match std::fs::read_to_string(path) {
            Ok(text) => text,
            // A service may have no access to its home directory.
            Err(error) if explicit.is_none() || error.kind() == std::io::ErrorKind::NotFound => continue,
            Err(error) => return Err(refused(&format!("cannot be read from {variable}: {error}"))),
        };
        let mut parser = Ini::new_cs();
        // A secret may contain `#`, and indented keys belong to the key above them.
        parser.set_inline_comment_symbols(Some(&[]));
        parser.set_multiline(true);
        let mut sections = parser.read(text).map_err(|_| refused(&format!("is in a malformed {file} file")))?;
        if let Some(settings) = sections.remove(&format!("profile {name}")).or_else(|| sections.remove(name)) {
            found
                .get_or_insert_default()
                .extend(settings.into_iter().filter_map(|(key, value)| Some((key.to_lowercase(), value?))));
        }
    }
    let settings = found.or((name == DEFAULT).then(BTreeMap::new)).ok_or_else(|| refused("does not exist"))?;
    match UNSUPPORTED.into_iter().find(|key| settings.contains_key(*key)) {
        Some(key) if !settings.contains_key("aws_access_key_id") => {
            Err(refused(&format!("uses {key}, which is not supported")))
        }
        _ => Ok(settings),
    }
}

fn refused(why: &str) -> Error {
    Error::new(ErrorKind::PermissionDenied, format!("the AWS profile {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CREDENTIALS: &str = "# Keys\n[default]\n aws_access_key_id = K\n aws_secret_access_key=S/#;=\n";
    const CONFIG: &str = "[profile Role]\nregion = eu-1\nrole_arn = arn:r\nsource_profile = default\n\
        [profile chain]\nrole_arn = arn:c\nsource_profile = Role\n[profile sso]\nsso_session = s\n\
        [profile bare]\nregion = r\n[profile default]\ns3 =\n  region = nested\n";

    #[test]
    fn the_endpoint_comes_from_the_url_the_variables_or_the_profile() {
        let config = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&config, "[default]\nendpoint_url = profile\n").expect("written");
        let (general, specific) = ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3");
        for (url, set, expected) in [
            ("", &[][..], "profile"),
            ("", &[general], general),
            ("", &[general, specific], specific),
            ("url", &[specific], "url"),
        ] {
            let env = |name: &str| match name {
                "AWS_CONFIG_FILE" => Some(config.path().display().to_string()),
                _ => set.contains(&name).then(|| name.to_owned()),
            };
            let mut s3 = S3 { endpoint: url.into(), ..S3::default() };
            assert_eq!(crate::s3::complete_endpoint(&mut s3, &env).map(|()| s3.endpoint), Ok(expected.into()));
        }
    }

    #[test]
    fn a_profile_gives_keys_and_a_role_or_is_refused() {
        let home = tempfile::tempdir().expect("a directory");
        let resolve = |profile: &str| {
            let mut s3 = S3 { profile: profile.into(), ..S3::default() };
            complete(&mut s3, &|name| (name == "HOME").then(|| home.path().display().to_string()))
                .map(|()| [s3.access_key, s3.secret_access_key, s3.role_arn, s3.region].join(","))
        };
        assert_eq!(resolve(""), Ok(",,,".into()));
        std::fs::create_dir(home.path().join(".aws")).expect("created");
        for (file, text) in [(".aws/credentials", CREDENTIALS), (".aws/config", CONFIG)] {
            std::fs::write(home.path().join(file), text).expect("written");
        }
        assert_eq!(resolve(""), Ok("K,S/#;=,,".into()));
        assert_eq!(resolve("Role"), Ok("K,S/#;=,arn:r,eu-1".into()));
        for (profile, text) in
            [("chain", "chain of roles"), ("sso", "sso_session"), ("bare", "no keys"), ("other", "does not exist")]
        {
            assert!(resolve(profile).is_err_and(|error| error.to_string().contains(text)), "{profile}");
        }
    }
}
