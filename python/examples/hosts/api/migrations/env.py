from alembic import context
from app import Base, engine

with engine.connect() as connection:
    # Python's driver begins no transaction for a change of the schema.
    connection.exec_driver_sql("BEGIN IMMEDIATE")
    context.configure(connection=connection, target_metadata=Base.metadata, render_as_batch=True)
    context.run_migrations()
    connection.commit()
