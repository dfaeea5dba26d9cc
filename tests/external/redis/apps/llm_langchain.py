"""LangChain's chat history."""

from kit import NAME, URL, check, midway
from langchain_community.chat_message_histories import RedisChatMessageHistory

history = RedisChatMessageHistory(NAME, url=URL)
history.add_user_message("hello")
midway()
history.add_ai_message("good day")
again = RedisChatMessageHistory(NAME, url=URL)
check("in order", [message.content for message in again.messages], ["hello", "good day"])
again.clear()
check("cleared", history.messages, [])
