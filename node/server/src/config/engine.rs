//! The setting `engine`.

use quorate_store::EngineKind;
use serde::{Deserialize, Serialize};

/// A storage engine, written as `"fjall"` or `"rocksdb"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct EngineSetting(pub EngineKind);

impl TryFrom<String> for EngineSetting {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        name.parse().map(Self)
    }
}

impl From<EngineSetting> for String {
    fn from(setting: EngineSetting) -> Self {
        setting.0.to_string()
    }
}
