"""Django Channels: what one server sends to a group reaches its members on two others, in order."""

import asyncio

import redis
from channels_redis.pubsub import RedisPubSubChannelLayer
from kit import NAME, URL, check, midway, until


async def main():
    sender, *servers = (RedisPubSubChannelLayer(hosts=[URL], prefix=NAME) for _ in range(3))
    members = [(server, await server.new_channel()) for server in servers]
    for server, channel in members:
        await server.group_add("chat", channel)
    # The layer does not wait until Redis has confirmed a subscription.
    subscribed = until(lambda: redis.from_url(URL).pubsub_numsub(f"{NAME}__group__chat")[0][1] == 2)
    check("subscribed", subscribed, True)

    async def broadcast(texts):
        for text in texts:
            await sender.group_send("chat", {"type": "chat.message", "text": text})
        for server, channel in members:
            check("received", [(await server.receive(channel))["text"] for _ in texts], texts)

    await broadcast(["rain", "sun"])
    await asyncio.to_thread(midway)
    await broadcast([str(number) for number in range(20)])


asyncio.run(main())
