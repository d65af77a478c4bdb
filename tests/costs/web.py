from tests.costs.project import serve

serve()
