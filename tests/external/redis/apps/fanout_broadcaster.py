"""Broadcaster: what one server publishes reaches the subscribers of two others, in order."""

import asyncio

import redis
from broadcaster import Broadcast
from kit import NAME, URL, check, midway, until


async def tell(sender, subscribers, messages):
    for message in messages:
        await sender.publish(channel=NAME, message=message)
    for subscriber in subscribers:
        check("heard", [(await subscriber.get()).message for _ in messages], messages)


async def main():
    async with Broadcast(URL) as sender, Broadcast(URL) as one, Broadcast(URL) as other:
        async with one.subscribe(channel=NAME) as first, other.subscribe(channel=NAME) as second:
            # Broadcaster does not wait until the server has confirmed a subscription.
            subscribed = until(lambda: redis.from_url(URL).pubsub_numsub(NAME)[0][1] == 2)
            check("subscribed", subscribed, True)
            await tell(sender, [first, second], ["rain", "sun"])
            await asyncio.to_thread(midway)
            await tell(sender, [first, second], [str(number) for number in range(20)])


asyncio.run(main())
