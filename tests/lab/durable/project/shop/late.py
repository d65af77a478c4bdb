from shop import app


@app.task
def found_late():
    return "found"
