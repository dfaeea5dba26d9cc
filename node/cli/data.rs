//! The commands that read and write keys and items.

mod explain_key;
mod key_args;
pub(crate) mod lock;
mod query;
mod read;
mod saved_contexts;
mod text_output;
mod write;
mod write_options;

use quorate_client::{Client, raw};

use self::{
    explain_key::ExplainArgs,
    lock::LockArgs,
    query::{CollectionItemsArgs, FindByIndexArgs},
    read::{GetArgs, KeysArgs},
    write::{
        AppendArgs, DeleteArgs, IncrementArgs, PatchArgs, PutArgs, RenewTtlArgs, SetMemberArgs,
    },
};
use crate::{failure::Failure, help_examples::examples, terminal::output::CommandOutput};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum DataCommand {
    /// Write a value.
    #[command(alias = "set")]
    #[command(after_help = examples(&[
        "put default cart milk",
        "put default cart milk,eggs --context last",
        "put default photo --file photo.jpg --content-type image/jpeg --w 3",
        "put orders anna --sort 2026-12-27 books",
    ]))]
    Put(PutArgs),
    /// Read a key.
    #[command(after_help = examples(&[
        "get default cart",
        "get default cart --value",
        "get default cart --wait 60s --unless last",
        "get default cart --r 3 --show-context",
    ]))]
    Get(GetArgs),
    /// Set and remove fields of a JSON object, in a document or strong bucket.
    #[command(after_help = examples(&[
        r#"patch profiles anna '{"city":"Oslo","phone":null}'"#,
        "patch profiles anna --file changes.json",
    ]))]
    Patch(PatchArgs),
    /// Delete a key.
    #[command(aliases = ["del", "rm"])]
    #[command(after_help = examples(&["delete default cart", "delete locks nightly --blind"]))]
    Delete(DeleteArgs),
    /// Give a value a new time to live.
    #[command(after_help = examples(&["renew default cart --ttl 30m"]))]
    Renew(RenewTtlArgs),
    /// Add to a counter, or to a number in a strong bucket.
    #[command(alias = "incr")]
    #[command(after_help = examples(&["increment counters visits", "increment counters stock -5"]))]
    Increment(IncrementArgs),
    /// Append to a value in a strong bucket.
    #[command(after_help = examples(&["append counters log more"]))]
    Append(AppendArgs),
    /// Add a member to a set, in a sorted bucket.
    #[command(after_help = examples(&["add tags post1 rust"]))]
    Add(SetMemberArgs),
    /// Remove a member from a set.
    #[command(after_help = examples(&["remove tags post1 rust"]))]
    Remove(SetMemberArgs),
    /// List, count or delete the items of a key, in the order of their sort keys.
    #[command(after_help = examples(&[
        "items orders anna --reverse --limit 20",
        "items orders anna --prefix 2026-12 --count",
        "items orders anna --to 2025 --delete",
    ]))]
    Items(CollectionItemsArgs),
    /// Find keys by a field of their JSON values, with an index.
    #[command(after_help = examples(&[
        "find users by-city Oslo",
        "find users by-city --prefix O --limit 10",
        "find users by-city --skipped",
    ]))]
    Find(FindByIndexArgs),
    /// Run a command while holding a lock in a strong bucket.
    #[command(after_help = examples(&["lock locks nightly -- ./report.sh"]))]
    Lock(LockArgs),
    /// List the keys of a bucket.
    #[command(alias = "ls")]
    #[command(after_help = examples(&["keys default", "keys default --prefix user: --limit 10"]))]
    Keys(KeysArgs),
    /// Show where a key lives and what each replica holds.
    #[command(after_help = examples(&["explain default cart"]))]
    Explain(ExplainArgs),
}

impl DataCommand {
    /// Runs the command, and returns its exit code.
    pub(crate) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        // A listing continues as long as its pages keep arriving.
        let listing = &raw::outlasting_transfers(client);
        match self {
            Self::Put(put) => put.run(client, out).await.map(|()| 0),
            Self::Patch(patch) => patch.run(client, out).await.map(|()| 0),
            Self::Get(get) => get.run(client, out).await,
            Self::Delete(delete) => delete.run(client, out).await.map(|()| 0),
            Self::Renew(renew) => renew.run(client, out).await.map(|()| 0),
            Self::Increment(increment) => increment.run(client, out).await.map(|()| 0),
            Self::Append(append) => append.run(client, out).await.map(|()| 0),
            Self::Add(member) => member.add_set_member(client, out).await.map(|()| 0),
            Self::Remove(member) => member.remove_set_member(client, out).await.map(|()| 0),
            Self::Items(items) => items.run(listing, out).await.map(|()| 0),
            Self::Find(find) => find.run(listing, out).await.map(|()| 0),
            Self::Lock(lock) => lock.run(client).await,
            Self::Keys(keys) => keys.run(listing, out).await.map(|()| 0),
            Self::Explain(explain) => explain.run(client, out).await.map(|()| 0),
        }
    }
}
