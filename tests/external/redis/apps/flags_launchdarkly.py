"""LaunchDarkly's store: one client fills it from a source of flags, and another reads only the store."""

from kit import NAME, URL, check, midway
from ldclient import Config, Context, LDClient
from ldclient.feature_store import CacheConfig
from ldclient.integrations import Redis
from ldclient.integrations.test_data import TestData


def start(**options):
    store = Redis.new_feature_store(url=URL, prefix=NAME, caching=CacheConfig.disabled())
    return LDClient(Config("any", feature_store=store, send_events=False, **options))


def flags(user):
    return [reader.variation(flag, Context.create(user), None) for flag in ("search", "checkout")]


source = TestData.data_source()
source.update(source.flag("search").variation_for_all(True))
source.update(source.flag("checkout").variation_for_all(False).variation_for_user("ada", True))
writer, reader = start(update_processor_class=source), start(use_ldd=True)
check("flags", [flags("ada"), flags("bob")], [[True, True], [True, False]])
midway()
source.update(source.flag("search").variation_for_all(False))
check("after a change", flags("ada"), [False, True])
