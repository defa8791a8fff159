"""Steps and effects that take the values of LangChain and LangGraph. Neither library is imported."""
