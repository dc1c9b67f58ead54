from fastapi import FastAPI
from sqlalchemy import create_engine, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

engine = create_engine("sqlite:////data/app.db", connect_args={"timeout": 20})
app = FastAPI()


class Base(DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "notes"

    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str]


@app.post("/notes")
def add(text: str) -> str:
    with Session(engine) as session, session.begin():
        session.add(Note(text=text))
    return "stored"


@app.get("/notes")
def notes() -> list[str]:
    with Session(engine) as session:
        return list(session.scalars(select(Note.text).order_by(Note.id)))


@app.get("/health")
def health() -> str:
    """Fails unless this release can read its table."""
    with Session(engine) as session:
        session.scalars(select(Note).limit(1)).all()
    return "ok"
