from inventory.models.inventory import Inventory
from inventory.models.owned_item import OwnedItem, Source
from inventory.models.product import Product
from inventory.models.review import Review

__all__ = ["Inventory", "OwnedItem", "Product", "Review", "Source"]
