"""The FastAPI site of the part `sites`. Each request creates a row in a transaction.

$SITE has, as JSON, either the `url` of a database or the settings of `litefs`. Run as a script, it creates the table.
"""

import json
import os

from fastapi import FastAPI
from litefs_fastapi import Litefs
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

settings = json.loads(os.environ["SITE"])
application = FastAPI()
if "litefs" in settings:
    litefs = Litefs(secret="the secret of the benchmark's site", **settings["litefs"])
    engine = litefs.create_engine("fastapi.db")
    litefs.install(application)
else:
    engine = create_engine(settings["url"])


class Base(DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "rows"
    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str]


@application.post("/")
def add() -> str:
    with Session(engine) as session, session.begin():
        session.add(Row(text="x" * 100))
    return "done"


if __name__ == "__main__":
    Base.metadata.create_all(engine)
