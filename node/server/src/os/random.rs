//! Random bytes of the system, for ids and seeds.

use crate::config::error::ServeError;

pub(crate) fn random<const N: usize>() -> Result<[u8; N], ServeError> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|_| ServeError::NoRandomness)?;
    Ok(bytes)
}
