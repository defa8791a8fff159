"""Complete programs for the uses that the guides describe only in words."""

PYDANTIC_AI_REFUND = '''\
import httpx
import tenure
from pydantic_ai import Agent
from tenure.frameworks.pydantic_ai import TenureDurability

agent = tenure.Agent("support")
bank = httpx.AsyncClient(base_url="https://bank.example")


async def refund(order: int) -> str:
    """Refund an order."""
    response = await bank.post("/refunds", json={"order": order})
    return response.raise_for_status().text


support = Agent("openai:gpt-5.5", tools=[refund], capabilities=[TenureDurability()])  # the one line


@agent.job("tickets", owner="team-a", runbook_url="https://wiki.example/tickets")
async def answer(run: tenure.Run) -> str:
    return (await support.run(run.payload.decode())).output
'''

CHECKPOINTED_GRAPH = """\
from typing import TypedDict

import tenure
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import END, START, StateGraph

agent = tenure.Agent("research")


class State(TypedDict, total=False):
    topic: str
    plan: str
    text: str


async def ask(prompt: str) -> str:
    return f"answer to: {prompt}"  # the call to the model


async def plan(state: State) -> State:
    return {"plan": await ask(f"plan a text about {state['topic']}")}


async def write(state: State) -> State:
    return {"text": await ask(f"write by this plan: {state['plan']}")}


builder = StateGraph(State)
builder.add_node("planner", plan)
builder.add_node("writer", write)
builder.add_edge(START, "planner")
builder.add_edge("planner", "writer")
builder.add_edge("writer", END)
graph = builder.compile(checkpointer=InMemorySaver())


@agent.job("research")
async def research(run: tenure.Run) -> str:
    config = {"configurable": {"thread_id": run.idempotency_key}}
    started = (await graph.aget_state(config)).values
    state = await graph.ainvoke(None if started else {"topic": run.json()["topic"]}, config)
    return state["text"]
"""

TWO_SDKS = r"""
import anthropic
import openai
import tenure

agent = tenure.Agent("research")
models, claude = openai.AsyncOpenAI(max_retries=0), anthropic.AsyncAnthropic(max_retries=0)


@tenure.step  # not paid for again if the next call is throttled
async def draft(question: str) -> str:  # for vLLM, give the OpenAI client its base_url
    answer = await models.chat.completions.create(model="gpt-5", messages=[{"role": "user", "content": question}])
    return answer.choices[0].message.content


@tenure.step
async def improve(question: str, text: str) -> str:
    message = {"role": "user", "content": f"{question}\n\nImprove this: {text}"}
    answer = await claude.messages.create(model="claude-sonnet-5-5", max_tokens=1_000, messages=[message])
    return answer.content[0].text


@agent.job("research")
@tenure.providers.patient
async def research(run: tenure.Run) -> str:
    question = run.payload.decode()
    return await improve(question, await draft(question))
"""

METERED_OPENAI_AGENTS = '''\
import tenure
from agents import Agent, ModelSettings, OpenAIResponsesModel, Runner, function_tool
from openai import AsyncOpenAI

tenure_agent = tenure.Agent("support")
http = tenure.metering.async_client()


@function_tool
def order_status(order: int) -> str:
    """Return the status of an order."""
    return f"order {order} has shipped"


model = OpenAIResponsesModel("gpt-6.1-sol", AsyncOpenAI(http_client=http))
support = Agent(name="support", model=model, model_settings=ModelSettings(max_tokens=2_000), tools=[order_status])


@tenure_agent.job("answer-mails")
@tenure.providers.patient
async def answer_mails(run: tenure.Run) -> str:
    return (await Runner.run(support, run.payload.decode())).final_output
'''

METERED_PYDANTIC_AI = '''\
import tenure
from pydantic_ai import Agent
from pydantic_ai.models.anthropic import AnthropicModel
from pydantic_ai.providers.anthropic import AnthropicProvider

tenure_agent = tenure.Agent("support")
http = tenure.metering.async_client()

model = AnthropicModel("claude-sonnet-5-5", provider=AnthropicProvider(http_client=http))
support = Agent(model, model_settings={"max_tokens": 2_000})


@support.tool_plain
def order_status(order: int) -> str:
    """Return the status of an order."""
    return f"order {order} has shipped"


@tenure_agent.job("answer-mails")
@tenure.providers.patient
async def answer_mails(run: tenure.Run) -> str:
    return (await support.run(run.payload.decode())).output
'''

METERED_LANGGRAPH = '''\
import tenure
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition

tenure_agent = tenure.Agent("support")
http = tenure.metering.async_client()


def order_status(order: int) -> str:
    """Return the status of an order."""
    return f"order {order} has shipped"


model = ChatOpenAI(model="gpt-6.1-sol", max_tokens=2_000, stream_usage=True, http_async_client=http)


async def ask(state: MessagesState) -> MessagesState:
    return {"messages": [await model.bind_tools([order_status]).ainvoke(state["messages"])]}


builder = StateGraph(MessagesState)
builder.add_node("model", ask)
builder.add_node("tools", ToolNode([order_status]))
builder.add_edge(START, "model")
builder.add_conditional_edges("model", tools_condition)
builder.add_edge("tools", "model")
graph = builder.compile()


@tenure_agent.job("answer-mails")
@tenure.providers.patient
async def answer_mails(run: tenure.Run) -> str:
    state = await graph.ainvoke({"messages": [("user", run.payload.decode())]})
    return state["messages"][-1].text
'''
