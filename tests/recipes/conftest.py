"""Keep the model clients offline, and their prices fixed. Some read these settings when they are imported."""

from __future__ import annotations

import os
from importlib.util import find_spec

from tests.support.prices import use_fixed_prices

if find_spec("genai_prices"):  # The environment for old HTTP libraries lacks it.
    use_fixed_prices()

for name in list(os.environ):
    if name.upper().endswith("_PROXY") or name.startswith(("AWS_", "OPENAI_", "ANTHROPIC_", "GOOGLE_", "GEMINI_")):
        del os.environ[name]

os.environ.update(
    AWS_CONFIG_FILE=os.devnull,
    AWS_EC2_METADATA_DISABLED="true",
    AWS_SHARED_CREDENTIALS_FILE=os.devnull,
    HF_HUB_OFFLINE="1",  # LiteLLM downloads tokenizers
    LANGCHAIN_TRACING_V2="false",
    LANGSMITH_TRACING="false",
    LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS="true",
    LITELLM_LOCAL_MODEL_COST_MAP="true",
    LITELLM_MODE="PRODUCTION",  # Otherwise LiteLLM loads a .env file.
    OPENAI_AGENTS_DISABLE_TRACING="true",
    PYDANTIC_AI_NO_VERSION_CHECK="1",
)
